"""The judge's cases, one per row (C11 one-verdict). `test_simulation_impaired.py` covers whole clusters."""

from dataclasses import replace

import pytest

from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.policies import speed
from paramserver.consensus.runtime.policies.capacity import CapacityHistory, proven
from paramserver.consensus.runtime.policies.diagnosis import Diagnosis, cause_of
from paramserver.consensus.runtime.policies.judge import Evidence, Judge
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.runtime.policies.snapshot_allowance import SnapshotWork, allow_for_snapshots
from paramserver.consensus.runtime.policies.speed import Speed
from paramserver.consensus.runtime.policies.usage import Usage
from paramserver.consensus.transport.fitness import Cause, Observation, Performance, State
from tests.unit.consensus.runtime.cluster import Cluster

PERIODS = Periods(30_000)


def slow(slowdown, cause=Cause.SLOW_DISK, *, lagging=False, without_snapshots=None):
    """Return the evidence of a node that is slow, with the symptoms of that cause."""
    symptoms = {
        Cause.UNKNOWN: {},
        Cause.SLOW_DISK: {"disk": slowdown},
        Cause.CPU: {"starvation": slowdown, "delayed": True},
        Cause.PAUSES: {"pauses": slowdown, "delayed": True},
    }
    return Evidence(speed=Speed(slowdown, without_snapshots=without_snapshots, **symptoms[cause]), lagging=lagging)


def verdict_after(history):
    """Each part of the history has its seconds, its evidence, and optionally the node's work on snapshots."""
    judge, diagnosis = Judge(PERIODS, slowdown_max=3), Diagnosis(PERIODS)
    for seconds, measured, *work in history:
        evidence = allow_for_snapshots(measured, *work or [SnapshotWork()])
        for _ in range(round(seconds * 10)):
            verdict = diagnosis.update(judge.update(evidence, 100), evidence.speed, 100)
    assert verdict.state is judge.decision.state
    return verdict


HELD_UP, COMPACTING = SnapshotWork(holds_up_log=True), SnapshotWork(compacting=True)
IDLE, GOOD, FULL = Evidence(), slow(1, Cause.UNKNOWN), Evidence(disk_full=True)
CASES = {
    "not measured": ([(60, Evidence(measured=False))], State.UNKNOWN),
    "no replicas": ([(1, Evidence(has_replicas=False))], State.EMPTY),
    "restarted and behind": ([(1, Evidence(lagging=True))], State.CATCHING_UP),
    "stores nothing": ([(1, Evidence(lagging=True, stuck=True))], State.STUCK),
    "busy with its snapshots": ([(6, slow(2)), (1, replace(slow(9), stuck=True), HELD_UP)], State.SLOWER),
    "throttled, and busy with its snapshots": (
        [(6, slow(2, Cause.CPU)), (1, replace(slow(9, Cause.CPU), stuck=True), HELD_UP)],
        State.SLOWER,
    ),
    "full while it compacts": ([(5, FULL, COMPACTING)], State.FIT),
    "full while it compacts on too small a volume": ([(1, replace(FULL, has_room=False), COMPACTING)], State.UNFIT),
    "no space for its snapshots": ([(1, IDLE, replace(COMPACTING, denied_space=True))], State.UNFIT),
    "slow while it loads a snapshot": ([(30, slow(9), SnapshotWork(loading=True))], State.FIT),
    "busy with other leaders": ([(6, slow(3)), (1, replace(slow(3), stuck=True))], State.SLOWER),
    "slower, and then stores nothing": ([(6, slow(2)), (1, replace(slow(9), stuck=True))], State.STUCK),
    "within the limit": ([(600, slow(2.5))], State.SLOWER),
    "just beyond the limit, briefly": ([(29, slow(3.01))], State.SLOWER),
    "just beyond the limit": ([(30, slow(3.01))], State.UNFIT),
    "halfway to twice the limit, briefly": ([(14, slow(4.5))], State.SLOWER),
    "halfway to twice the limit": ([(15, slow(4.5))], State.UNFIT),
    "swings around a mean beyond the limit": ([(7, slow(4.5)), (4, slow(2.7))] * 6, State.UNFIT),
    "swings around a mean within the limit": ([(3, slow(3.5)), (8, slow(2.3))] * 60, State.SLOWER),
    "twice the limit": ([(10, slow(7))], State.UNFIT),
    "twice the limit during a snapshot": ([(20, slow(7, without_snapshots=1))], State.FIT),
    "snapshots on too small a volume": ([(30, replace(slow(7, without_snapshots=1), has_room=False))], State.UNFIT),
    "a job that pushes in bursts": ([(6, slow(7)), (15, IDLE), (7, slow(7))], State.UNFIT),
    "distant, but keeps up": ([(30, slow(50, Cause.UNKNOWN))], State.FOLLOWING),
    "distant, with one slow write": (
        [(30, slow(50, Cause.UNKNOWN)), (4, slow(50)), (30, slow(50, Cause.UNKNOWN))],
        State.FOLLOWING,
    ),
    "slow for no known cause": ([(30, slow(50, Cause.UNKNOWN, lagging=True))], State.UNFIT),
    "runs for a tenth of the time": ([(1, replace(slow(10, Cause.PAUSES), paused_ms=900))], State.UNFIT),
    "has hardly run for five seconds": ([(0.5, replace(slow(10, Cause.PAUSES), paused_ms=900))], State.SLOWER),
    "one long pause": (
        [(0.1, replace(slow(99, Cause.PAUSES), paused_ms=60_000)), (5, slow(99, Cause.PAUSES)), (5, GOOD)],
        State.FIT,
    ),
    "one good period": ([(10, slow(7)), (10, GOOD)], State.UNFIT),
    "hovers at the limit": ([(10, slow(7)), (600, slow(2.9))], State.UNFIT),
    "repaired": ([(10, slow(7)), (16, GOOD)], State.FOLLOWING),
    "repaired, after its probation": ([(10, slow(7)), (136, GOOD)], State.FIT),
    "a relapse": ([(10, slow(7)), (136, GOOD), (10, slow(7)), (200, GOOD)], State.FOLLOWING),
    "no load for a minute": ([(10, slow(7)), (61, IDLE)], State.FOLLOWING),
    "no evidence while it lags": ([(10, slow(7)), (600, Evidence(lagging=True))], State.UNFIT),
    "looks idle while it stores nothing": ([(10, slow(7)), (60, replace(GOOD, lagging=True, stuck=True))], State.UNFIT),
    "full for a moment": ([(0.5, FULL), (5, IDLE), (0.5, FULL)], State.FIT),
    "full": ([(1, FULL), (4, IDLE)], State.UNFIT),
    "has space again": ([(1, FULL), (6, IDLE)], State.FIT),
    "slow only while full": ([(60, replace(slow(100, Cause.UNKNOWN), disk_full=True)), (6, GOOD)], State.FIT),
    "still too small": ([(1, FULL), (60, Evidence(has_room=False))], State.UNFIT),
    "stalled, and then far slower": ([(3, Evidence(disk_stalled=True)), (10, slow(11))], State.UNFIT),
    "stalled, and then well": ([(3, Evidence(disk_stalled=True)), (3, GOOD)], State.FIT),
    "one slow write": ([(2, Evidence(disk_stalled=True))], State.FIT),
    "stalled": ([(3, Evidence(disk_stalled=True))], State.UNFIT),
}


@pytest.mark.parametrize("case", CASES)
def test_the_state_follows_from_the_evidence(case):
    history, expected = CASES[case]
    assert verdict_after(history).state is expected


FULL_AND_SLOW, STALLED = replace(slow(7), disk_full=True), Evidence(disk_stalled=True)
DIAGNOSES = {
    "evidence without a cause refutes none": ([(10, slow(7)), (60, slow(7, Cause.UNKNOWN))], Cause.SLOW_DISK),
    "another cause replaces the first": ([(10, slow(7)), (60, slow(7, Cause.CPU))], Cause.CPU),
    "one odd measurement changes nothing": ([(20, slow(7, Cause.CPU)), (5, slow(7))], Cause.CPU),
    "a slow disk fills its volume": ([(10, FULL_AND_SLOW)], Cause.SLOW_DISK),
    "full, and not yet too slow": ([(6, FULL_AND_SLOW)], Cause.FULL_DISK),
    "a slow disk stalls": ([(10, slow(7)), (3, STALLED)], Cause.STALLED_DISK),
    "the cause lasts through the probation": ([(10, slow(7)), (60, GOOD)], Cause.SLOW_DISK),
    "an old cause is forgotten": ([(60, slow(2)), (6, GOOD), (5, slow(2, Cause.UNKNOWN))], Cause.UNKNOWN),
}


@pytest.mark.parametrize("case", DIAGNOSES)
def test_the_cause_follows_from_the_evidence(case):
    history, expected = DIAGNOSES[case]
    assert verdict_after([(10, IDLE), *history]).cause is expected


def test_a_disk_that_looks_slow_just_after_a_start_is_not_named():
    assert verdict_after([(9, slow(2)), (2, slow(3, Cause.UNKNOWN))]).cause is Cause.UNKNOWN


PEER = Performance(stored_bytes_per_s=10, capacity_bytes_per_s=100, cpu_running=0.3, cpu_waiting=0.02)
LAGGARD = Observation(admitted_bytes_per_s=10, stored_bytes_per_s=10, busy=1, others_busy=0.1)


@pytest.mark.parametrize(
    ("usage", "cause"),
    [
        (Usage(disk_busy=1), Cause.SLOW_DISK),
        (Usage(disk_busy=1, cpu_running=0.05, cpu_waiting=0.9), Cause.CPU),
        (Usage(disk_busy=1, cpu_running=0.05, cpu_waiting=0.4), Cause.UNKNOWN),
        (Usage(disk_busy=0.1, paused=0.9), Cause.PAUSES),
        (Usage(disk_busy=0.2, awaiting_snapshots=0.9, snapshot_bytes_per_s=90), Cause.SMALL_VOLUME),
        (Usage(disk_busy=1, received_bytes_per_s=100), Cause.UNKNOWN),
        (Usage(disk_busy=0.1), Cause.UNKNOWN),
    ],
)
def test_a_cause_is_named_only_with_evidence(usage, cause):
    found = speed.relative_speed(usage, Observation(), [LAGGARD], [PEER, PEER])
    assert (cause_of(found), round(found.slowdown)) == (cause, 10)


def test_a_slow_disk_does_not_look_fast_while_its_leader_has_no_snapshot_to_send():
    waiting = replace(LAGGARD, needs_snapshot=True, stored_bytes_per_s=1, busy=0.3, others_busy=0.9)
    found = speed.relative_speed(Usage(disk_busy=1), Observation(), [waiting], [PEER, PEER])
    assert (cause_of(found), round(found.slowdown)) == (Cause.SLOW_DISK, 11)


def test_the_entries_of_a_group_that_no_leader_measures_do_not_make_a_disk_look_slow():
    usage = Usage(disk_busy=1, log_bytes_per_s=100)
    peer = replace(PEER, stored_bytes_per_s=50)
    assert speed.relative_speed(usage, Observation(), [LAGGARD], [peer, peer]).slowdown == 1


@pytest.mark.parametrize(("disk_busy", "remaining"), [(1, 1), (0.1, 10)])
def test_snapshots_excuse_only_the_time_that_entries_wait_for_the_disk(disk_busy, remaining):
    usage = Usage(disk_busy=disk_busy, snapshot_bytes_per_s=90)
    assert speed.relative_speed(usage, Observation(), [LAGGARD], [PEER, PEER]).without_snapshots == remaining


@pytest.mark.parametrize(("entries", "capacity"), [(1, 0), (2, 50), (100, 99)])
def test_a_node_does_not_report_a_capacity_that_rests_on_one_entry(entries, capacity):
    usage = Usage(disk_busy=0.1, log_bytes_per_s=10, one_entry_bytes_per_s=10 / entries)
    assert proven(PEER, usage).capacity_bytes_per_s == pytest.approx(capacity)


def history_of(*periods):
    """Return a node's history and its last usage. Each period has its seconds, and the rate of its saturated disk."""
    history = CapacityHistory(PERIODS)
    for seconds, rate in periods:
        usage = Usage(disk_busy=1, log_bytes_per_s=rate, one_entry_bytes_per_s=1e-6)
        for _ in range(seconds):
            history.add(Performance(stored_bytes_per_s=rate, capacity_bytes_per_s=rate), usage)
    return history, usage


def test_a_node_that_waits_for_a_slow_peer_reports_its_speed_for_longer_than_a_verdict_takes():
    assert history_of((5, 100), (55, 30))[0].best.capacity_bytes_per_s == pytest.approx(100)
    assert history_of((5, 100), (60, 30))[0].best.capacity_bytes_per_s == pytest.approx(30)


DECLINES = {
    "two of three became slow": ([(10, 400), (600, 50)], (400, 50), 8),
    "all became slow": ([(10, 400), (600, 50)], (50, 50), 1),
    "all became slow, and the peers still report their best": ([(10, 400), (50, 50)], (400, 400), 1),
    "one peer has always been faster": ([(600, 50)], (400, 50), 1),
    "a cache absorbed the first burst": ([(3, 400), (600, 50)], (400, 50), 1),
    "repaired": ([(10, 400), (600, 50), (1, 400)], (400, 50), 1),
}


@pytest.mark.parametrize("case", DECLINES)
def test_a_node_has_declined_only_if_its_record_and_a_peer_are_both_faster(case):
    periods, peers, expected = DECLINES[case]
    history, usage = history_of(*periods)
    performances = [Performance(capacity_bytes_per_s=one) for one in peers]
    assert history.decline(usage, Performance(), performances) == pytest.approx(expected)


@pytest.mark.parametrize(
    "change",
    [{"one_entry_bytes_per_s": 1e-9}, {"cpu_waiting": 0.5}, {"snapshot_bytes_per_s": 350}, {"disk_busy": 0.2}],
    ids=["smaller entries", "a CPU quota", "snapshots", "little load"],
)
def test_a_lower_rate_for_another_reason_is_no_decline(change):
    history, usage = history_of((10, 400), (600, 50))
    assert history.decline(replace(usage, **change), Performance(), [Performance(capacity_bytes_per_s=400)]) <= 1


def test_nodes_that_are_equally_slow_or_starved_are_not_slower():
    starved = Usage(disk_busy=1, cpu_running=0.1, cpu_waiting=0.8)
    peer = Performance(stored_bytes_per_s=10, capacity_bytes_per_s=10, cpu_running=0.1, cpu_waiting=0.8)
    assert speed.relative_speed(starved, Observation(), [replace(LAGGARD, others_busy=1)], [peer, peer]).slowdown == 1


@pytest.mark.parametrize(("waiting", "cause"), [(0.25, Cause.UNKNOWN), (0.1, Cause.UNKNOWN), (0.02, Cause.SLOW_DISK)])
def test_a_disk_is_not_blamed_while_the_node_waits_far_longer_for_a_core_than_its_peers(waiting, cause):
    usage = Usage(disk_busy=1, cpu_running=0.01, cpu_waiting=waiting)
    peer = Performance(stored_bytes_per_s=10, capacity_bytes_per_s=1e9, cpu_running=0.01)
    assert cause_of(speed.relative_speed(usage, Observation(), [LAGGARD], [peer, peer])) is cause


def test_a_busy_leader_on_an_overloaded_machine_is_not_slower_than_its_idle_followers():
    """All of them wait four times as long as they run."""
    idle = Performance(cpu_running=0.01, cpu_waiting=0.04)
    found = speed.relative_speed(Usage(cpu_running=0.2, cpu_waiting=0.8), Observation(), [], [idle, idle])
    assert found.slowdown == pytest.approx(1)


def verdicts_on(cluster, node):
    return {one.runtime.fitness.verdict_of(node).state for one in cluster.nodes.values()}


def test_all_nodes_share_a_verdict_that_outlasts_a_short_silence():
    cluster = Cluster()
    assert verdicts_on(cluster, 3) == {State.UNKNOWN}
    cluster.leader()
    cluster.until(lambda: verdicts_on(cluster, 3) == {State.FIT}, ms=1000)
    cluster.nodes[3].writer.disk_full = True
    cluster.until(lambda: verdicts_on(cluster, 3) == {State.UNFIT})
    for other in 1, 2:
        cluster.network.cut(3, other)
    cluster.run(1500)
    assert verdicts_on(cluster, 3) == {State.UNFIT}
    cluster.run(2000)
    assert verdicts_on(cluster, 3) == {State.UNFIT, State.SILENT}


def test_a_node_that_fell_behind_is_not_fit_while_its_leader_has_lost_track_of_it():
    cluster = Cluster(options=RuntimeOptions(prefer_after_ms=0))
    leader, follower = cluster.leader().runtime, cluster.followers()[0].runtime
    cluster.until(lambda: follower.fitness.verdict.state is State.FIT)
    for observation, state in [
        (Observation(needs_snapshot=True), State.CATCHING_UP),
        (Observation(complete=False), State.UNKNOWN),
        (Observation(), State.FIT),
        (Observation(complete=False), State.FIT),
    ]:
        leader.followers.observation = lambda *_, observation=observation: observation
        cluster.run(300)
        assert follower.fitness.verdict.state is state


def test_a_full_leader_transfers_its_leadership_and_leads_again_when_it_has_space():
    cluster = Cluster(options=RuntimeOptions(prefer_after_ms=500))
    cluster.until(lambda: cluster.leader().runtime.node == 1)
    cluster.nodes[1].writer.disk_full = True
    cluster.until(lambda: cluster.leader().runtime.node != 1)
    cluster.run(3000)
    assert cluster.leader().runtime.node != 1
    cluster.nodes[1].writer.disk_full = False
    cluster.until(lambda: cluster.leader().runtime.node == 1, ms=10_000)


def test_entries_that_wait_for_space_do_not_make_the_disk_look_slow():
    cluster = Cluster()
    follower = cluster.followers()[0]
    follower.writer.held = True
    cluster.commit(bytes(4000))
    follower.writer.write_rejected = True
    cluster.run(7000)
    assert follower.runtime.fitness.verdict.cause is Cause.FULL_DISK
    assert follower.runtime.fitness.usage.disk_busy == 0


def test_leadership_stays_if_every_disk_is_full():
    cluster = Cluster()
    before = cluster.leader().handle.leader()
    for node in cluster.nodes.values():
        node.writer.disk_full = True
    cluster.run(5000)
    assert cluster.leader().handle.leader() == before


def test_a_peer_that_has_never_reported_falls_silent_and_holds_nothing_up():
    cluster = Cluster(options=RuntimeOptions(burst_bytes=8000, prefer_after_ms=0))
    for other in 1, 2:
        cluster.network.cut(3, other)
    leader = cluster.leader()
    cluster.until(lambda: leader.runtime.fitness.verdict_of(3).state is State.SILENT)
    assert leader.runtime.fitness.verdict.state is State.FIT
    outcomes = [cluster.propose(bytes(4000), leader) for _ in range(6)]
    cluster.until(lambda: all(outcomes))


def test_a_node_whose_every_tick_is_late_still_finds_its_cpu_quota():
    cluster = Cluster()
    cluster.leader()
    for node in cluster.nodes.values():
        shares = (0.02, 0.95) if node.runtime.node == 3 else (0.3, 0.0)
        node.runtime.fitness._meter._cpu_times = lambda shares=shares: [one * cluster.clock.now for one in shares]
    starved = cluster.nodes[3].runtime
    tick = starved.tick
    starved.tick = lambda: tick() if cluster.clock.now % 500 == 0 else None
    cluster.until(lambda: verdicts_on(cluster, 3) == {State.UNFIT}, ms=30_000)
    assert starved.fitness.verdict.cause is Cause.CPU


@pytest.mark.parametrize(("paused_before", "state"), [(True, State.UNFIT), (False, State.FIT)])
def test_loading_snapshots_excuses_only_the_pauses_that_began_with_it(monkeypatch, paused_before, state):
    cluster = Cluster()
    cluster.leader()
    fitness = cluster.followers()[0].runtime.fitness
    cluster.until(lambda: fitness.verdict.state is State.FIT)

    def pause(times):
        for _ in range(times):
            fitness.note_pause(900)
            cluster.run(100)

    pause(4 if paused_before else 0)
    assert fitness.verdict.state is State.FIT
    monkeypatch.setattr(GroupHandle, "loading", True)
    pause(30)
    assert fitness.verdict.state is state


@pytest.mark.parametrize(
    ("hiding", "state"), [({"far_behind": True}, State.CATCHING_UP), ({"measured": False}, State.UNKNOWN)]
)
def test_a_node_that_is_too_slow_gives_up_its_leadership_in_every_state(hiding, state):
    """A slow link makes a node need a snapshot of one group while it still transfers the leadership of another."""
    slow_link = slow(7, Cause.UNKNOWN)
    too_slow = verdict_after([(10, slow_link), (1, replace(slow_link, **hiding))])
    merely_behind = verdict_after([(10, GOOD), (1, replace(GOOD, **hiding))])
    assert too_slow.state is merely_behind.state is state
    assert too_slow.gives_up_leadership
    assert not merely_behind.gives_up_leadership
