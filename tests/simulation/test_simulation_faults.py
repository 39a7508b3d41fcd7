"""Simulated process, disk, clock, worker and state faults, one at a time.

Each test asserts the expected outcome of its fault, in addition to the safety checks described in `single_fault`.
"""

from __future__ import annotations

import pytest

from paramserver.consensus.core.interface import NodeId, Role
from paramserver.consensus.runtime.interface import ReadOutcome, Refused
from paramserver.consensus.simulation import damage
from paramserver.consensus.simulation.faults import FaultKind
from paramserver.consensus.simulation.ledger import Ledger
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.plans import HOUR_MS
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation import run_seed as train_seed
from tests.simulation.seeds import run_until
from tests.simulation.single_fault import (
    ELECTION_MS,
    SMALL_SNAPSHOTS,
    TIMEOUT_MS,
    Run,
    fault,
    of_leader,
    prepare,
)

# --- Process and machine failures


def test_fault_01_killed_leader_is_replaced_quickly() -> None:
    """Over five seeds, the median failover takes under 120 ms and the slowest under two election timeouts."""
    gaps = []
    for seed in range(5):
        run = prepare([of_leader(FaultKind.KILL, 1200, 600)], seed=seed).run((1200, 1800))
        gaps.append(run.elections(1200)[0][0] - 1200)
    assert sorted(gaps)[2] < 120
    assert max(gaps) < 2 * TIMEOUT_MS


def test_fault_02_follower_restarts_cause_no_election_or_stall() -> None:
    """A follower restarts six times. The leader stays, and commits never pause for 50 ms."""
    run = prepare()
    run.at(500, run.propose_steadily)

    def loop() -> None:
        victim = run.followers()[0]
        for number in range(6):
            run.at(1000 + 250 * number, lambda: victim.kill("killed again"))
            run.at(1100 + 250 * number, victim.start)

    run.at(1000, loop)
    run.run((1000, 2500))
    assert run.elections(1000, 3000) == []
    assert run.longest_gap(1000, 2500) < 50


def test_fault_03_group_stops_without_majority_and_resumes() -> None:
    """Both followers are killed. No write is acknowledged and a read is rejected, until they restart."""
    run = prepare()
    reads: list[ReadOutcome] = []

    def kill_two() -> None:
        for node in run.followers():
            node.kill("killed")
            run.at(2400, node.start)
        leader = run.leader()
        run.at(1000 + ELECTION_MS, lambda: leader.handles[1].read_index(reads.append))

    run.at(1000, kill_two)
    run.run((1000 + TIMEOUT_MS, 2400), during=False)
    assert run.acknowledged(1050, 2400) == 0
    assert [type(outcome) for outcome in reads] == [Refused]


@pytest.mark.parametrize("seed", range(4))
def test_fault_04_cluster_power_cut_loses_no_acknowledged_write(seed: int) -> None:
    restart_all = fault(FaultKind.RESTART_ALL, 1300, 200, nodes=(1, 2, 3), amount=1)
    prepare([restart_all], seed=seed).run((1300, 1500), during=False)


def test_fault_06_node_discards_torn_tail_and_starts() -> None:
    """Power cuts during slow syncs leave partially written records. The nodes recover, and every run passes."""
    cuts = [fault(FaultKind.POWER, 800 + 450 * i, 60, nodes=(1 + i % 3,)) for i in range(6)]
    slow = Profile(sync_us=(5 * MS, 20 * MS))

    def run(seed: int) -> Report:
        return prepare(cuts, seed=seed, profile=slow, clients=8, load_ms=3600).run((800, 3100)).report

    run_until(run, "torn tails")


# --- Disks


def test_fault_07_replica_with_corrupt_log_does_not_lead_or_serve() -> None:
    """A bit flips on the leader's disk. The replica stays a non-serving follower until it is resynchronized."""

    def flip(seed: int) -> Report:
        run = prepare([of_leader(FaultKind.FLIP, 1200, 400, amount=7)], seed=seed)

        def observe() -> None:
            for node in run.cluster.nodes.values():
                status = run.status(node)
                if status is not None and status.forgetful:
                    run.cluster.counts["flip in a live part of the log"] = 1
                    assert status.role is Role.FOLLOWER
                    assert not status.ready_to_serve

        run.watch(observe)
        run.run((1200, 1600))
        assert run.report.faults == {"bit flip": 1}
        assert not run.cluster.roster.impaired, "the replica must be resynchronized or replaced"
        return run.report

    run_until(flip, "flip in a live part of the log", times=2)


@pytest.mark.parametrize("seed", [1, 3])
def test_fault_08_group_recovers_from_flipped_bit_in_snapshot(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(damage, "SNAPSHOT_CHANCE", 1.0)
    flip = of_leader(FaultKind.FLIP, 1500, 200, amount=seed)
    run = prepare([flip], seed=seed, options=SMALL_SNAPSHOTS).run((1500, 1700), during=False)
    assert ".snapshot" in run.report.trace
    assert not run.cluster.roster.impaired


def test_fault_09_failed_sync_exits_without_losing_acknowledged_writes() -> None:
    run = prepare([of_leader(FaultKind.SYNC_FAILS, 1200, 400)]).run((1200, 1600))
    assert "ends by itself: syncing the log" in run.report.trace


@pytest.mark.parametrize("lag_ms", [1000, 5000])
def test_fault_11_leader_with_slow_disk_is_replaced(lag_ms: int) -> None:
    """The leader's disk lags by seconds. Another node takes over within one election, and writes continue."""
    run = prepare([of_leader(FaultKind.SLOW_DISK, 1000, 2500, amount=lag_ms)], load_ms=4000)
    before: list[NodeId] = []
    run.at(999, lambda: before.append(run.leader().node))
    run.run((1000, 3500))
    changes = run.elections(1000, 3500)
    assert [node for _, node, _ in changes if node not in before], "another node must become leader"
    assert changes[0][0] < 1000 + ELECTION_MS
    assert len(changes) <= 2
    assert run.acknowledged(1000 + ELECTION_MS, 3500) > 20


def test_fault_11_a_follower_with_a_slow_disk_has_no_effect() -> None:
    """A follower's disk lags by 3 s. The leader stays, and commits never pause for 50 ms."""
    run = prepare()
    run.at(500, run.propose_steadily)

    def slow() -> None:
        victim = run.followers()[0]
        victim.disk_lag_us = 3000 * MS
        run.at(2600, lambda: setattr(victim, "disk_lag_us", 0))

    run.at(1000, slow)
    run.run((1000, 2600))
    assert run.elections(1000, 2600) == []
    assert run.longest_gap(1000, 2600) < 50


# --- Clocks and pauses


def test_fault_17_resumed_leader_rejects_stale_read() -> None:
    """The leader is paused past the election timeout with a read queued. When it resumes, it rejects the read."""
    for seed in range(3):
        run = prepare([of_leader(FaultKind.PAUSE, 1000, 1500)], seed=seed)
        answered: list[ReadOutcome] = []

        def ask(run: Run = run, answered: list[ReadOutcome] = answered) -> None:
            node = run.leader()
            # This read is the first event that the leader handles when it resumes.
            node.later(0, "a read from before its sleep", lambda: node.handles[1].read_index(answered.append))

        run.at(1001, ask)
        run.run((1000 + ELECTION_MS, 2500))
        assert [type(outcome) for outcome in answered] == [Refused]
        assert len(run.elections(1000, 3000)) == 1


@pytest.mark.parametrize("ms", [400, 60_000, 5 * HOUR_MS])
def test_fault_18_clock_jumps_cause_at_most_one_election(ms: int) -> None:
    """Each node's clock jumps in turn, by up to five hours. Writes continue."""
    jumps = [fault(FaultKind.CLOCK_JUMP, 900 + 500 * node, 1, nodes=(node,), amount=ms) for node in (1, 2, 3)]
    run = prepare(jumps, load_ms=3500).run((1400, 2900))
    assert len(run.elections(1000, 3500)) <= 1
    assert run.acknowledged(1400, 3500) > 100


@pytest.mark.parametrize("ppm", [-900_000, -300_000, 300_000, 1_000_000])
def test_fault_18_clock_drift_causes_at_most_one_election(ppm: int) -> None:
    run = prepare([of_leader(FaultKind.CLOCK, 1000, 1500, amount=ppm)]).run((1000, 2500))
    assert len(run.elections(1000, 2500)) <= 1


@pytest.mark.parametrize("ppm", [-300_000, 300_000])
@pytest.mark.parametrize("node", [1, 2])
def test_fault_18_clock_drift_of_30_percent_causes_no_election(node: int, ppm: int) -> None:
    run = prepare([fault(FaultKind.CLOCK, 1000, 1500, nodes=(node,), amount=ppm)]).run((1000, 2500))
    assert run.elections(1000, 3000) == []


@pytest.mark.parametrize("leads", [True, False])
def test_fault_19_stalled_event_loop_causes_at_most_one_election(leads: bool) -> None:
    """A node's event loop stalls for 2 s. A stalled leader causes one election, and a stalled follower causes none."""
    run = prepare(load_ms=4500)

    def hang() -> None:
        node = run.leader() if leads else run.followers()[0]
        node.stall()
        run.at(3000, node.unstall)

    run.at(1000, hang)
    run.run((1000, 3000))
    assert len(run.elections(1000, 4500)) == leads


@pytest.mark.parametrize("seeds", [10, pytest.param(100, marks=pytest.mark.long)])
def test_fault_20_full_restart_elects_leader_within_ten_timeouts(seeds: int) -> None:
    """All nodes restart together. At most one seed needs over ten election timeouts, and the median at most three."""
    waits = []
    for seed in range(seeds):
        nodes = (3, 5)[seed % 2]
        restart_all = fault(FaultKind.RESTART_ALL, 700, 100, nodes=tuple(range(1, nodes + 1)), amount=seed)
        profile = Profile(
            ordered=seed % 3 > 0,
            delay_us=((100, 1000), (2 * MS, 20 * MS))[seed % 4 == 0],
            sync_us=((100, 2000), (5 * MS, 40 * MS))[seed % 5 == 0],
        )
        run = prepare([restart_all], seed=seed, nodes=nodes, profile=profile, load_ms=810, clients=1)
        run.watch(run.check_leaders)
        run.cluster.run().raise_if_failed()
        waits.append(run.elections(800)[0][0] - 800)
    assert sorted(waits)[seeds - 2] <= 10 * TIMEOUT_MS
    assert sorted(waits)[seeds // 2] <= 3 * TIMEOUT_MS


# --- Workers and corrupt state


def test_fault_27_push_of_killed_worker_is_applied_at_most_once() -> None:
    """Workers are killed during training on healthy servers. The weights still match the reference run."""
    run_until(lambda seed: train_seed(seed, plan=(), profile=Profile(), nodes=3), ("rank killed", "rank: APPLIED"))


def test_fault_31_diverged_replica_stops_serving_and_is_rebuilt() -> None:
    """A follower is corrupted and marked as distrusted, and the leader is killed later. The follower serves nothing
    until it is rebuilt.

    `test_shard_digests` covers how digests detect the corruption.
    """
    run = prepare([of_leader(FaultKind.KILL, 2000, 300)])
    diverged: list[SimulatedNode] = []

    def corrupt_follower() -> None:
        node = run.followers()[0]
        diverged.append(node)
        machine = node.machines[1].inner
        assert isinstance(machine, Ledger)
        machine.lines[0] = (999, 999)
        machine._chain[-1] = bytes(16)
        node.later(0, "is told that its state is odd", lambda: node.handles[1].distrust("another digest"))

    def observe() -> None:
        if diverged and 1 in diverged[0].handles and diverged[0].handles[1].status().distrusted:
            status = run.status(diverged[0])
            assert status is None or not status.ready_to_serve
            seen.append(run.now_ms)

    seen: list[int] = []
    run.at(1000, corrupt_follower)
    run.watch(observe)
    run.run((1000, 2000))
    assert seen
    assert not diverged[0].handles[1].status().distrusted
