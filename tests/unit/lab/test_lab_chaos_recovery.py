"""Tests how a chaos run decides that the cluster has recovered.

Every node must respond, every group must have a leader, and every replica must be healthy and up to date.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.admin.status import Answer, GroupReport, MemberReport, NodeReport, UnreachableNode
from paramserver.lab import raw
from paramserver.lab.chaos import replicas
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.replication import Replication
from paramserver.lab.chaos.scene import BEHIND_MAX, Scene
from paramserver.processes.errors import DeadlinePassed, Died

LEADER = GroupReport(
    group=1, replica=1, role="leader", term=4, leader_node=1, commit_index=90, applied_index=90, last_index=91,
    snapshot_index=50, flushed_index=91, problem="", state_bytes=10,
    members=tuple(MemberReport(node, node, "voter", 90) for node in (1, 2, 3)),
)  # fmt: skip
HEALTHY = tuple(
    NodeReport(
        node, f"h:{node}", "cafe", "00", 2, "0.1.0", "fsync",
        (LEADER if node == 1 else replace(LEADER, replica=node, role="follower"),), (), (),
    )
    for node in (1, 2, 3)
)  # fmt: skip


def with_second_replica(**changes: Any) -> tuple[Answer, ...]:
    """Return the statuses of a healthy cluster, with these changes to node 2's replica."""
    node = HEALTHY[1]
    return (HEALTHY[0], replace(node, groups=(replace(node.groups[0], **changes),)), HEALTHY[2])


def scene(responses: tuple[Answer, ...], *, running: bool = True) -> Scene:
    server = SimpleNamespace(running=running, code=70, last_words=lambda: "first\nlast")
    cluster: Any = SimpleNamespace(
        servers=dict.fromkeys((1, 2, 3), server), statuses=lambda **options: responses, addresses={}
    )  # fmt: skip
    load: Any = SimpleNamespace()
    return Scene(cluster, load)


def recovery_problem(responses: tuple[Answer, ...], *, running: bool = True) -> str:
    """Return why the cluster has not recovered, or an empty string if it has."""
    return scene(responses, running=running).not_whole()


def test_healthy_cluster_with_acceptable_lag_counts_as_recovered() -> None:
    healthy = scene(HEALTHY)
    assert healthy.not_whole() == ""
    healthy.cluster = scene(at(200, 200 - BEHIND_MAX)).cluster
    assert healthy.not_whole() == ""


@pytest.mark.parametrize(
    ("responses", "message"),
    [
        ((*HEALTHY[:2], UnreachableNode("h:3", "no")), "nodes [3] do not respond"),
        (tuple(replace(node, groups=(replace(LEADER, role="follower"),)) for node in HEALTHY), "group 1 has no leader"),
        (with_second_replica(problem="damaged"), "group 1 on node 2: damaged"),
        (with_second_replica(forgetful=True), "group 1 on node 2: forgetful"),
        (with_second_replica(distrusted="odd"), "group 1 on node 2: odd"),
        (with_second_replica(storage_stalled=True), "group 1 on node 2: its disk is stalled"),
        (with_second_replica(applied_index=90 - BEHIND_MAX - 1), "group 1 on node 2 is at 69 of 90"),
        (
            (HEALTHY[0], replace(HEALTHY[1], groups=()), HEALTHY[2]),
            "group 1 has a member on node 2, which holds no replica",
        ),
        ((HEALTHY[0], replace(HEALTHY[1], disk_full=True), HEALTHY[2]), "group 1 on node 2: its disk is full"),
    ],
)
def test_unrecovered_cluster_reports_the_reason(responses: tuple[Answer, ...], message: str) -> None:
    assert recovery_problem(responses).startswith(message)


def test_exited_server_is_reported_with_its_last_log_line() -> None:
    assert recovery_problem(HEALTHY, running=False) == "server 1 exited with 70: last"


def test_waiting_for_recovery_fails_immediately_if_a_server_exited() -> None:
    """Nothing would restart the server, so the wait raises Died. An unhealthy replica raises DeadlinePassed instead."""
    with pytest.raises(Died, match="server 1 exited with 70: last"):
        scene(HEALTHY, running=False).await_whole(3600.0)
    scene(HEALTHY).await_whole(0.0)
    with pytest.raises(DeadlinePassed, match="forgetful"):
        scene(with_second_replica(forgetful=True)).await_whole(0.0)


def at(commit: int, second_applied: int, *, term: int = 4, leader: int = 1) -> tuple[Answer, ...]:
    """Return the statuses of a cluster in which only node 2 may be behind. Node 1 is the preferred leader."""
    found = []
    for node in HEALTHY:
        index, role = second_applied if node.node == 2 else commit, "leader" if node.node == leader else "follower"
        state = replace(node.groups[0], term=term, role=role, commit_index=index, applied_index=index)
        found.append(replace(node, groups=(state,)))
    return tuple(found)


def test_lag_is_the_age_of_the_oldest_entry_that_a_replica_never_applied() -> None:
    """Replaying old entries after a restart does not count as a lag since the start of the run."""
    history, lags = Replication(), []
    for time_s, indexes in enumerate([(10, 10), (20, 20), (30, 25), (40, 29), (50, 0), (60, 45), (70, 70)]):
        history.add(at(*indexes), time_s)
        lags.append(history.take_lag_ms())
    assert lags == [0, 0, 0, 1000, 2000, 1000, 0]


def test_lag_covers_a_restart_even_if_the_replica_catches_up_between_two_samples() -> None:
    history = Replication()
    history.add(at(10, 10), 0)
    history.add(at(20, 10)[::2], 1)
    history.add([replace(one, incarnation=99) if one.node == 2 else one for one in at(50, 50)], 4)
    assert history.take_lag_ms() == 3000


def test_return_to_the_preferred_leader_is_not_counted_as_an_election() -> None:
    history = Replication()
    away, back, again = (history.add(at(9, 9, term=term, leader=node), 0) for term, node in ((4, 3), (5, 1), (7, 1)))
    assert (away.elections_until(back), back.elections_until(again), away.elections_until(again)) == (0, 2, 2)
    assert again.elections_until(history.add((), 0)) == 0


def test_under_a_large_load_a_replica_may_lack_only_recent_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    large = replace(scene(()), extra_s=60.0)
    for time_s, indexes, recovered in ((0, (200, 100), False), (1, (300, 200), True), (9, (900, 300), False)):
        monkeypatch.setattr("paramserver.lab.chaos.scene.time", SimpleNamespace(monotonic=lambda now=time_s: now))
        large.cluster = scene(at(*indexes)).cluster
        assert (large.not_whole() == "") is recovered


def test_a_replica_must_have_what_was_committed_during_the_fault() -> None:
    """TCP may resend only seconds after a link is repaired. Until then, the replica receives nothing."""
    small = scene(())
    for indexes, recovered in (((90, 85), False), ((95, 85), False), ((99, 90), True), ((120, 99), False)):
        small.cluster = scene(at(*indexes)).cluster
        assert (small.not_whole() == "") is recovered


def test_the_check_of_the_replicas_waits_for_one_that_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    rejections = [raw.Failed("UNAVAILABLE", "this replica is 7 updates behind")] * 5

    def pull(node: int, *args: Any, **options: Any) -> dict[int, Any]:
        if node == 2 and rejections:
            raise rejections.pop()
        return {}

    model = SimpleNamespace(groups=[1], pull=pull, describe=lambda: None)
    monkeypatch.setattr(raw, "Model", lambda *args: model)
    monkeypatch.setattr(replicas, "POLL_S", 0.0)
    cluster: Any = SimpleNamespace(addresses={node: f"h:{node}" for node in (1, 2, 3)}, statuses=lambda: HEALTHY)
    seen = SimpleNamespace(workers=[], replicas=[], digests=[])
    load: Any = SimpleNamespace(plan=FaultPlan(), poll_records=lambda: seen)
    assert replicas.Replicas(cluster, load).sample_replicas() == []
    assert not rejections
