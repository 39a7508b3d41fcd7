"""Simulations with durability `replicated` (W7 forgetful-replicas, W8 durability).

An entry is acknowledged once a majority has written it, before it is synced. Any number of processes may be killed, but
only a minority of machines may lose power. Their replicas are forgetful until they are resynchronized.
"""

from dataclasses import replace

import pytest

from paramserver.consensus.simulation.case import draw_case, draw_replicated
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.run import run_case, run_seed
from paramserver.consensus.storage.interface import Recovery
from tests.sampling import rotating
from tests.simulation.seeds import find_failure

OPTIONS = SimulationOptions(replicated=True, load_ms=4000)


def run(seed: int, plan: list[Fault], size: tuple[int, int, int] = (3, 1, 3)) -> Report:
    return run_seed(seed, plan=plan, size=size, options=OPTIONS)


@pytest.fixture
def forgetful(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list that receives a node's ID for each replica that the node recovers as forgetful."""
    nodes: list[int] = []
    recovered = Cluster.recovered

    def observe(self: Cluster, node: SimulatedNode, recovery: Recovery) -> None:
        recovered(self, node, recovery)
        nodes.extend(node.node for group in recovery.groups.values() if group.forgetful)

    monkeypatch.setattr(Cluster, "recovered", observe)
    return nodes


def test_killing_all_processes_leaves_no_replica_forgetful(forgetful: list[int]) -> None:
    """All three processes are killed together five times. Unsynced writes survive, because the machines stay up."""
    kills = [
        Fault(at_ms=at_ms, kind=FaultKind.KILL, nodes=(1, 2, 3), for_ms=100) for at_ms in (700, 1300, 1900, 2500, 3100)
    ]
    for seed in range(4):
        report = run(seed, kills)
        report.raise_if_failed()
        assert report.faults["kill"] == 5
    assert not forgetful


def test_replica_is_resynchronized_after_power_cut(forgetful: list[int]) -> None:
    """Leaders repeatedly lose power. They restart as forgetful, and no acknowledged command is lost."""
    for seed in range(6):
        run(seed, leader_failures()).raise_if_failed()
    assert len(forgetful) >= 6


@pytest.mark.timeout(600)
def test_simulation_fails_when_loss_detection_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.consensus.storage.clean_shutdown.possible_loss", lambda filesystem, directory: "")
    find_failure(lambda seed: run(seed, leader_failures()), seeds=range(39, 339))


@pytest.mark.parametrize("seed", rotating(filter(draw_replicated, range(60)), 2))
def test_seeds_with_replicated_durability_pass(seed: int) -> None:
    case = draw_case(seed)
    assert case.options.replicated
    run_case(replace(case, options=replace(case.options, load_ms=2500))).raise_if_failed()


def leader_failures() -> list[Fault]:
    """Return a plan that alternates power cuts and kills of the current leader."""
    plan = [Fault(at_ms=at_ms, kind=FaultKind.POWER, leader_of=1, for_ms=60) for at_ms in range(600, 3800, 400)]
    plan += [Fault(at_ms=at_ms, kind=FaultKind.KILL, leader_of=1, for_ms=30) for at_ms in range(700, 3800, 400)]
    return sorted(plan, key=lambda fault: fault.at_ms)
