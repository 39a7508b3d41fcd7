"""Simulates training while one replica's memory is corrupted again and again."""

from paramserver.consensus.simulation.faults import Fault
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation import run_seed
from paramserver.lab.simulation.memory import MemoryFlip


def flips(*, leads: bool) -> tuple[MemoryFlip, ...]:
    return tuple(
        MemoryFlip(at_ms=at_ms, group=1 + number % 2, leads=leads) for number, at_ms in enumerate(range(900, 4500, 400))
    )


def run_flips_seed(seed: int, *, leads: bool, plan: tuple[Fault, ...] = ()) -> Report:
    return run_seed(seed, plan=plan, nodes=3, flips=flips(leads=leads))
