"""What renews a default timeout, and what does not."""

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.recovery import RecoveryWatch
from paramserver.worker.transport.retry import TIMEOUT_S, Budget


def node(recovered=0, **replica):
    return pb.NodeStatus(node=1, recovered_bytes=recovered, groups=[pb.GroupState(group=0, **replica)])


def leader(applied, last):
    return node(role="leader", serving=True, applied_index=applied, last_index=last, flushed_index=last)


def waited_s(statuses, timeout=TIMEOUT_S, done=lambda _: 0):
    """Return when a call gives up, or None if it still waits after ten minutes."""
    now_s = 0
    watch, budget = RecoveryWatch(None, lambda: now_s), Budget(timeout, "step", lambda: now_s)
    watch.ask = lambda _: watch.compare(dict(zip("abc", statuses(now_s), strict=False)), [0])
    budget.recovery = watch
    for _ in range(200):
        now_s += budget.pause_s
        if not budget.continues(done(now_s := int(now_s)), str):
            return now_s
    return None


PROGRESS = {
    "reading its log": lambda t: [pb.NodeStatus(recovered_bytes=t)],
    "loading snapshots": lambda t: [node(t, role="stopped")],
    "a is catching up": lambda t: [node(applied_index=t)],
    "b is catching up": lambda t: [leader(5, 9000), node(flushed_index=t)],
}
NO_PROGRESS = {
    "no response": lambda t: [],
    "a hung start": lambda t: [pb.NodeStatus(recovered_bytes=7)],
    "another job and a slow follower": lambda t: [leader(t, t + 9), node(t, flushed_index=t)],
    "elections": lambda t: [node(term=t, flushed_index=t, applied_index=t)],
    "a leader that only this worker cannot reach": lambda t: [node(leader_node=2, applied_index=t)],
    "snapshots of other groups": lambda t: [node(t, role="follower")],
    "a leader without a quorum": lambda t: [leader(5, 9 + t)],
}


@pytest.mark.parametrize("case", PROGRESS)
def test_a_recovery_renews_only_the_default_timeout(case, caplog):
    assert waited_s(PROGRESS[case]) is None
    assert case in caplog.text
    assert waited_s(lambda t: PROGRESS[case](min(t, 90))) == 120
    assert waited_s(PROGRESS[case], 30.0) == 30


@pytest.mark.parametrize("case", NO_PROGRESS)
def test_the_default_timeout_expires_without_a_recovery(case):
    assert waited_s(NO_PROGRESS[case]) == 30


def test_a_server_that_crashes_during_every_start_ends_the_wait():
    assert waited_s(lambda t: [pb.NodeStatus(recovered_bytes=t % 30)]) == 147


def test_the_blocks_of_a_step_renew_the_default_timeout(caplog):
    assert waited_s(lambda _: [], done=lambda t: min(t, 90)) == 120
    assert "slow, but progressing" in caplog.text


@pytest.mark.parametrize("timeout", [TIMEOUT_S, 10.0])
@pytest.mark.parametrize(
    ("leader_node", "cause", "advice"),
    [
        (2, "node 2 leads group 0, but this worker cannot reach it", "firewall"),
        (0, "the servers report no leader in group 0", "paramserver status"),
    ],
)
def test_a_timeout_tells_an_unreachable_leader_from_a_missing_one(timeout, leader_node, cause, advice):
    now_s = 0
    watch, budget = RecoveryWatch(None, lambda: now_s), Budget(timeout, "step", lambda: now_s)
    watch.ask = lambda _: watch.compare({"a": node(leader_node=leader_node)}, [0])
    budget.recovery = watch
    while budget.continues(0, str):
        now_s += budget.pause_s
    assert now_s == timeout
    assert cause in str(budget.exceeded())
    assert advice in budget.exceeded().hint


@pytest.mark.parametrize(("needed", "expires"), [({0, 1}, True), ({0, 2}, False), (None, False)])
def test_only_the_recovery_of_a_needed_group_renews_the_default_timeout(needed, expires):
    """Groups 0 and 1 serve, while a replica of group 2 replays its log."""
    now_s = 0

    def statuses():
        groups = [pb.GroupState(group=group, role="leader", serving=True) for group in (0, 1)]
        return {"a": pb.NodeStatus(node=1, groups=[*groups, pb.GroupState(group=2, applied_index=int(now_s))])}

    watch, budget = RecoveryWatch(None, lambda: now_s), Budget(TIMEOUT_S, "step", lambda: now_s)
    watch.ask = lambda _: watch.compare(statuses(), [0, 1, 2])
    budget.recovery, budget.groups = watch, needed
    while now_s < 100 and budget.continues(0, str):
        now_s += budget.pause_s
    assert (now_s == TIMEOUT_S) == expires


@pytest.mark.parametrize(("needed", "expires"), [({1, 2}, True), ({2}, False)])
def test_no_recovery_renews_a_call_that_also_needs_an_unreachable_leader(needed, expires):
    """Node 2 leads group 1 and does not respond, while a replica of group 2 replays its log."""
    now_s = 0

    def statuses():
        groups = [pb.GroupState(group=1, leader_node=2), pb.GroupState(group=2, applied_index=int(now_s))]
        return {"a": pb.NodeStatus(node=1, groups=groups)}

    watch, budget = RecoveryWatch(None, lambda: now_s), Budget(TIMEOUT_S, "step", lambda: now_s)
    watch.ask = lambda _: watch.compare(statuses(), [1, 2])
    budget.recovery, budget.groups = watch, needed
    while now_s < 100 and budget.continues(0, str):
        now_s += budget.pause_s
    assert (now_s < 100) == expires
