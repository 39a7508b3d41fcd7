"""Runs one seed of each variant of the complete system's simulation."""

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.system import draw_reshaped_case, draw_system_case, run_system_case
from paramserver.model.spec import Mode


def run_reshaped_seed(seed: int) -> Report:
    """Bootstrap and train under faults, while replicas move from node to node. This covers moving shards, and crashes
    at each stage of a membership change.
    """
    return run_system_case(draw_reshaped_case(seed), reshaped=True)


def run_changing_seed(seed: int) -> Report:
    """Bootstrap and train under faults, while a client changes the learning rate and saves the model."""
    return run_system_case(draw_system_case(seed), changing=True)


def run_cutting_seed(seed: int) -> Report:
    """Bootstrap and train under faults, while a client takes backup cuts and changes the learning rate."""
    return run_system_case(draw_system_case(seed), cutting=True)


def run_keeping_seed(seed: int) -> Report:
    """Bootstrap and train under faults, while a client saves, loads and deletes the model."""
    return run_system_case(draw_system_case(seed), keeping=True)


def run_elastic_seed(seed: int) -> Report:
    """Bootstrap and train under faults, while workers join and leave."""
    return run_system_case(draw_system_case(seed), mode=Mode.ELASTIC)


def run_rounds_seed(seed: int) -> Report:
    """Bootstrap and train in rounds under faults, with members that join, leave, stall, die and come back."""
    return run_system_case(draw_system_case(seed), mode=Mode.ROUNDS)


def run_system_seed(seed: int) -> Report:
    """Bootstrap and train under faults."""
    return run_system_case(draw_system_case(seed))
