"""Recovery when the only sufficiently complete log is on a replica that cannot win an ordinary election."""

from dataclasses import replace

import pytest

from paramserver.consensus.simulation.cluster import SimulationOptions, small_runtime_options
from paramserver.consensus.simulation.faults import FaultKind
from paramserver.lab.simulation import campaign
from tests.simulation.single_fault import SMALL_SNAPSHOTS, Run, fault, prepare

LONG_LOG = SimulationOptions(runtime=replace(small_runtime_options(), snapshot_log_bytes_min=1 << 30))


def with_protocol(protocol: str, options: SimulationOptions) -> SimulationOptions:
    return replace(options, runtime=replace(options.runtime, protocol=protocol))


def links(*pairs: tuple[int, int]) -> tuple[tuple[int, int], ...]:
    return (*pairs, *((target, source) for source, target in pairs))


def commits(run: Run, from_ms: int, to_ms: int) -> list[int]:
    return [ms for ms in run.commits if from_ms < ms < to_ms]


@pytest.mark.parametrize("protocol", ["raft", "paxos"])
@pytest.mark.parametrize("ends", [FaultKind.KILL, FaultKind.PAUSE])
def test_group_recovers_when_longest_log_is_on_distrusted_replica(protocol: str, ends: FaultKind) -> None:
    """The leader fails while node 3 lags and node 2 is distrusted. Node 3 becomes leader, and node 2 is rebuilt
    (X4 sound-log-is-usable).
    """
    lags = fault(FaultKind.CUT, 600, 200, links=links((1, 3)))
    run = prepare(
        [lags, fault(ends, 790, 3000, nodes=(1,))], options=with_protocol(protocol, LONG_LOG), load_ms=4000, clients=1
    )
    run.propose_steadily()
    seen = []
    run.at(791, lambda: run.cluster.nodes[2].handles[1].distrust("wrong digest"))
    run.at(795, lambda: seen.extend(run.status(run.cluster.nodes[node]).last_index for node in (2, 3)))
    run.at(3700, lambda: seen.append((run.leader().node, run.cluster.nodes[2].handles[1].distrusted)))
    run.run((800, 3790), during=False)
    assert seen[0] > seen[1]
    assert seen[2] == (3, "")


@pytest.mark.parametrize(
    ("protocol", "options"),
    [("raft", LONG_LOG), ("paxos", LONG_LOG), ("paxos", SMALL_SNAPSHOTS)],
    ids=["raft", "log", "snapshot"],
)
def test_only_paxos_recovers_when_only_lagging_node_reaches_quorum(protocol: str, options: SimulationOptions) -> None:
    """The leader dies, and the other nodes can reach only the lagging node 5. Paxos elects node 5, but Raft stalls."""
    plan = [
        fault(FaultKind.CUT, 500, 500, links=links(*((node, 5) for node in (1, 2, 3, 4)))),
        fault(FaultKind.KILL, 990, 2600, nodes=(1,)),
        fault(FaultKind.CUT, 990, 2600, links=links((2, 3), (2, 4), (3, 4))),
    ]
    run = prepare(plan, nodes=5, options=with_protocol(protocol, options), load_ms=3700)
    behind = []
    run.at(
        1010,
        lambda: behind.append(
            run.status(run.cluster.nodes[5]).last_index < run.status(run.cluster.nodes[2]).first_index - 1
        ),
    )
    run.run((990, 3590), during=False)
    assert behind == [options is SMALL_SNAPSHOTS]
    if protocol == "raft":
        assert not commits(run, 1000, 3590)
    else:
        assert commits(run, 1000, 2990)
        assert [node for _, node, _ in run.elections(1000, 3590)] == [5]


@pytest.mark.parametrize("diverged", [(2, 3), (2, 4), (3, 4)])
def test_a_lagging_proposer_finds_the_only_donor_that_can_send_a_snapshot(diverged: tuple[int, ...]) -> None:
    """Node 5 needs a snapshot, and two of its three live peers are distrusted. It wins with its first ballot."""
    plan = [
        fault(FaultKind.CUT, 500, 500, links=links(*((node, 5) for node in (1, 2, 3, 4)))),
        fault(FaultKind.KILL, 990, 11_000, nodes=(1,)),
        fault(FaultKind.CUT, 990, 11_000, links=links((2, 3), (2, 4), (3, 4))),
    ]
    run = prepare(plan, nodes=5, options=with_protocol("paxos", SMALL_SNAPSHOTS), load_ms=12_100, clients=1)
    run.at(995, lambda: [run.cluster.nodes[node].handles[1].distrust("wrong digest") for node in diverged])
    run.run((990, 11_990), during=False)
    (_, node, ballot), *_ = run.elections(1000, 11_990)
    assert (node, ballot) == (5, 2005)  # This is node 5's first ballot.


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", campaign.KINDS)
def test_every_kind_of_simulation_passes_on_paxos(kind: str) -> None:
    for seed in range(100, 108):
        campaign.run_one(seed, kind=kind, protocol="paxos").raise_if_failed()
