"""Each fault that the simulator must show, one by one, with what it may cost: processes, disks, time,
workers, wrong states.

What a test asserts beyond the checks of each run (`single_fault`) is its row's outcome.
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
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation import run_seed as train_seed
from tests.simulation.single_fault import (
    ELECTION_MS,
    SMALL_SNAPSHOTS,
    TIMEOUT_MS,
    Run,
    fault,
    of_leader,
    prepare,
)

# --- processes and machines that end ----------------------------------------------------------------------------------


def test_fault_01_a_killed_leader_is_replaced_within_tens_of_ms() -> None:
    gaps = []
    for seed in range(5):
        run = prepare([of_leader(FaultKind.KILL, 1200, 600)], seed=seed).run((1200, 1800))
        gaps.append(run.elections(1200)[0][0] - 1200)
    assert sorted(gaps)[2] < 120
    assert max(gaps) < 2 * TIMEOUT_MS


def test_fault_02_a_follower_that_restarts_again_and_again_costs_nobody_anything() -> None:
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


def test_fault_03_without_a_majority_nothing_is_answered_and_then_it_goes_on_by_itself() -> None:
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
def test_fault_04_a_power_cut_of_everything_loses_nothing_acknowledged(seed: int) -> None:
    everybody = fault(FaultKind.RESTART_ALL, 1300, 200, nodes=(1, 2, 3), amount=1)
    prepare([everybody], seed=seed).run((1300, 1500), during=False)


def test_fault_06_torn_tails_are_discarded_and_it_starts() -> None:
    torn = 0
    for seed in (3, 7, 8):
        cuts = [fault(FaultKind.POWER, 800 + 450 * i, 60, nodes=(1 + i % 3,)) for i in range(6)]
        slow = Profile(sync_us=(5 * MS, 20 * MS))
        run = prepare(cuts, seed=seed, profile=slow, clients=8, load_ms=3600).run((800, 3100))
        torn += run.report.counts["torn tails"]
    assert torn


# --- disks ------------------------------------------------------------------------------------------------------------


def test_fault_07_a_flipped_bit_below_commit_takes_vote_and_service_until_refilled() -> None:
    noticed = 0
    for seed in range(4):
        run = prepare([of_leader(FaultKind.FLIP, 1200, 400, amount=7)], seed=seed)
        forgetful: list[NodeId] = []

        def look(run: Run = run, forgetful: list[NodeId] = forgetful) -> None:
            for node in run.cluster.nodes.values():
                status = run.status(node)
                if status is not None and status.forgetful:
                    forgetful.append(node.node)
                    assert status.role is Role.FOLLOWER
                    assert not status.ready_to_serve

        run.watch(look)
        run.run((1200, 1600))
        assert run.report.faults == {"bit flip": 1}
        assert not run.cluster.roster.impaired, "it is whole again, or another took its place"
        noticed += bool(forgetful)
    assert noticed >= 2, "the others hit what is no part of the log any more"


@pytest.mark.parametrize("seed", range(2))
def test_fault_08_a_flipped_bit_in_a_snapshot_is_noticed(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(damage, "SNAPSHOT_CHANCE", 1.0)
    flip = of_leader(FaultKind.FLIP, 1500, 200, amount=seed)
    run = prepare([flip], seed=seed, options=SMALL_SNAPSHOTS).run((1500, 1700))
    assert ".snapshot" in run.report.trace
    assert not run.cluster.roster.impaired


def test_fault_09_a_failed_sync_ends_the_process_and_nothing_unsynced_was_acknowledged() -> None:
    run = prepare([of_leader(FaultKind.SYNC_FAILS, 1200, 400)]).run((1200, 1600))
    assert "ends by itself: syncing the log" in run.report.trace


@pytest.mark.parametrize("lag_ms", [1000, 5000])
def test_fault_11_a_leader_with_a_slow_disk_hands_over(lag_ms: int) -> None:
    run = prepare([of_leader(FaultKind.SLOW_DISK, 1000, 2500, amount=lag_ms)], load_ms=4000)
    before: list[NodeId] = []
    run.at(999, lambda: before.append(run.leader().node))
    run.run((1000, 3500))
    changes = run.elections(1000, 3500)
    assert [node for _, node, _ in changes if node not in before], "somebody else leads"
    assert changes[0][0] < 1000 + ELECTION_MS
    assert len(changes) <= 2
    assert run.acknowledged(1000 + ELECTION_MS, 3500) > 20


def test_fault_11_a_follower_with_a_slow_disk_has_no_effect() -> None:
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


# --- time -------------------------------------------------------------------------------------------------------------


def test_fault_17_a_leader_that_slept_answers_no_read_before_it_is_confirmed_again() -> None:
    for seed in range(3):
        run = prepare([of_leader(FaultKind.PAUSE, 1000, 1500)], seed=seed)
        answered: list[ReadOutcome] = []

        def ask(run: Run = run, answered: list[ReadOutcome] = answered) -> None:
            node = run.leader()
            # Of all that waits when it goes on, this comes first.
            node.later(0, "a read from before its sleep", lambda: node.handles[1].read_index(answered.append))

        run.at(1001, ask)
        run.run((1000 + ELECTION_MS, 2500))
        assert [type(outcome) for outcome in answered] == [Refused]


@pytest.mark.parametrize("ms", [400, 60_000, 5 * HOUR_MS])
def test_fault_18_a_clock_that_jumps_by_hours_is_a_pause_at_most(ms: int) -> None:
    jumps = [fault(FaultKind.CLOCK_JUMP, 900 + 500 * node, 1, nodes=(node,), amount=ms) for node in (1, 2, 3)]
    run = prepare(jumps, load_ms=3500).run((1400, 2900))
    assert len(run.elections(1000, 3500)) <= 1
    assert run.acknowledged(1400, 3500) > 100


@pytest.mark.parametrize("ppm", [-900_000, -300_000, 300_000, 1_000_000])
def test_fault_18_a_clock_that_drifts_costs_at_most_one_election(ppm: int) -> None:
    run = prepare([of_leader(FaultKind.CLOCK, 1000, 1500, amount=ppm)]).run((1000, 2500))
    assert len(run.elections(1000, 2500)) <= 1


@pytest.mark.parametrize("leads", [True, False])
def test_fault_19_a_stalled_loop_costs_at_most_one_election(leads: bool) -> None:
    run = prepare(load_ms=4500)

    def hang() -> None:
        node = run.leader() if leads else run.followers()[0]
        node.stall()
        run.at(3000, node.unstall)

    run.at(1000, hang)
    run.run((1000, 3000))
    assert len(run.elections(1000, 4500)) == leads


@pytest.mark.parametrize("seeds", [10, pytest.param(100, marks=pytest.mark.long)])
def test_fault_20_when_everything_restarts_a_leader_is_there_within_ten_timeouts(seeds: int) -> None:
    """At p99 over seeds: of 100, one may take longer; in all surroundings but lossy ones none does."""
    waits = []
    for seed in range(seeds):
        nodes = (3, 5)[seed % 2]
        everybody = fault(FaultKind.RESTART_ALL, 700, 100, nodes=tuple(range(1, nodes + 1)), amount=seed)
        profile = Profile(
            ordered=seed % 3 > 0,
            delay_us=((100, 1000), (2 * MS, 20 * MS))[seed % 4 == 0],
            sync_us=((100, 2000), (5 * MS, 40 * MS))[seed % 5 == 0],
        )
        run = prepare([everybody], seed=seed, nodes=nodes, profile=profile, load_ms=810, clients=1)
        run.watch(run.look_for_leaders)
        run.cluster.run().raise_if_failed()
        waits.append(run.elections(800)[0][0] - 800)
    assert sorted(waits)[seeds - 2] <= 10 * TIMEOUT_MS
    assert sorted(waits)[seeds // 2] <= 3 * TIMEOUT_MS


# --- workers, and states that are wrong -------------------------------------------------------------------------------


def test_fault_27_a_worker_killed_in_the_middle_of_a_push_has_it_applied_once_or_not_at_all() -> None:
    killed = acknowledged = 0
    for seed in range(2):
        report = train_seed(seed, plan=(), profile=Profile(), nodes=3)
        report.raise_if_failed()
        killed += report.counts.get("rank killed", 0)
        acknowledged += report.acknowledged
    assert killed >= 3
    assert acknowledged > 100


def test_fault_31_a_replica_with_a_wrong_state_neither_leads_nor_serves_and_is_rebuilt() -> None:
    """How it is noticed, by digests, `test_shard_digests` shows; this is what becomes of it among faults."""
    run = prepare([of_leader(FaultKind.KILL, 2000, 300)])
    odd: list[SimulatedNode] = []

    def spoil() -> None:
        node = run.followers()[0]
        odd.append(node)
        machine = node.machines[1].inner
        assert isinstance(machine, Ledger)
        machine.lines[0] = (999, 999)
        machine._chain[-1] = bytes(16)
        node.later(0, "is told that its state is odd", lambda: node.handles[1].distrust("another digest"))

    def look() -> None:
        if odd and 1 in odd[0].handles and odd[0].handles[1].status().distrusted:
            status = run.status(odd[0])
            assert status is None or not status.ready_to_serve
            seen.append(run.now_ms)

    seen: list[int] = []
    run.at(1000, spoil)
    run.watch(look)
    run.run((1000, 2000))
    assert seen
    assert not odd[0].handles[1].status().distrusted
