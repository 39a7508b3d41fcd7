"""Tests how `paramserver health` decides that groups are served and that a node can be stopped safely."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.admin import status
from paramserver.admin.health import UNKNOWN_MEMBERS, assess, view_of
from paramserver.admin.requests import Admin, ClusterView
from paramserver.admin.status import Answer, MemberReport, UnreachableNode
from paramserver.cli import codes, entry
from paramserver.cli.cluster import health
from paramserver.server.observe.node_status import PaceReport, PeerReport
from paramserver.server.observe.redundancy import LAG_S_MAX, groups_needing
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.cli import scripted_admin
from tests.unit.cli.status_helpers import GROUP, NODE, healthy_nodes

VIEW = ClusterView(
    1,
    tuple(scripted_admin.node(number, node_uuid=NODE.node_uuid) for number in (1, 2, 3, 4)),
    tuple(scripted_admin.group(number, 1, 1, 2, 3) for number in (0, 1)),
    (),
    (),
)


def cluster(match: dict[int, int], *, commit: int = 100, joint: bool = False) -> list[Answer]:
    """Return statuses of group 1 on nodes 1 to 3, led by node 1. `match` gives each reachable node's match index."""
    members = tuple(MemberReport(node, node, "voter", match.get(node, 0)) for node in (1, 2, 3))
    leads = replace(GROUP, serving=True, commit_index=commit, last_index=commit, members=members, joint=joint)
    follows = replace(leads, role="follower", serving=False)
    return [
        replace(NODE, node=node, groups=(replace(leads if node == 1 else follows, replica=node),))
        if node in match
        else UnreachableNode("127.0.0.1:9", "silent", node)
        for node in (1, 2, 3)
    ]


def test_group_is_healthy_only_if_its_leader_is_serving() -> None:
    """Group 1 counts as served by node 1 until that leader reports that it is not serving."""
    responses = cluster({1: 100, 2: 100})
    assert assess(responses, None).serving == {0: 0, 1: 1}, "no node hosts group 0 here"
    not_serving = [
        replace(response, groups=(replace(response.groups[0], serving=False),))  # type: ignore[union-attr]
        for response in responses[:2]
    ]
    assert assess(not_serving, None).serving[1] == 0


def test_node_can_stop_only_if_an_up_to_date_majority_remains() -> None:
    """While node 3 lags or is down, the group needs nodes 1 and 2. During joint consensus, it needs node 2 even if
    all nodes are up to date.
    """
    healthy = cluster({1: 100, 2: 100, 3: 100})
    assert [groups_needing(healthy, [node], {1: 100}) for node in (1, 2, 3)] == [[], [], []]
    behind = cluster({1: 100, 2: 100, 3: 40})
    assert [groups_needing(behind, [node], {1: 100}) for node in (1, 2, 3)] == [[1], [1], []]
    assert groups_needing(behind, [2], {1: 40}) == [], "node 3 has reached the earlier commit index"
    gone = cluster({1: 100, 2: 100})
    assert [groups_needing(gone, [node], {1: 100}) for node in (1, 2, 3)] == [[1], [1], []]
    assert groups_needing(cluster({1: 100, 2: 100, 3: 100}, joint=True), [2], {1: 100}) == [1]


def test_groups_are_not_reported_when_no_server_responds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Only the authentication error is printed, because the groups may be healthy for clients that have a token."""
    responses = [UnreachableNode("a:1", "UNAUTHENTICATED: no access token was sent")]
    monkeypatch.setattr(health, "poll_nodes", lambda *_: (responses, None))
    assert entry.dispatch(["health", "--servers", "a:1"]) == codes.UNREACHABLE
    assert capsys.readouterr().out == "no response from a:1: UNAUTHENTICATED: no access token was sent\n"


@pytest.mark.parametrize(("full", "plain", "strict"), [((), 0, 0), ((3,), 0, 1), ((1,), 1, 1), ((2, 3), 1, 1)], ids=str)
def test_health_fails_without_writes_and_strict_fails_on_a_warning(
    full: tuple[int, ...], plain: int, strict: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Node 1 leads, and the listed nodes have full disks. Node 2 may stop only if no disk is full."""
    responses = [replace(node, disk_full=node.node in full) for node in healthy_nodes()]
    monkeypatch.setattr(health, "poll_nodes", lambda *_: (responses, VIEW))
    for flags, code in (((), plain), (("--strict",), strict), (("--without", "2"), strict)):
        assert entry.dispatch(["health", "--servers", "a:1", *flags]) == code


@pytest.mark.parametrize("flags", [("--strict",), ("--without", "2")], ids=" ".join)
def test_a_lagging_voter_fails_the_checks_that_need_it(flags, monkeypatch, capsys):
    """The leader reports how many seconds node 3 is behind. The cluster accepts writes in either case."""

    def exit_codes(lag_seconds):
        leader, *followers = healthy_nodes()
        pace = PaceReport(peers=(PeerReport(3, lag_seconds=lag_seconds),))
        monkeypatch.setattr(health, "poll_nodes", lambda *_: ([replace(leader, pace=pace), *followers], VIEW))
        return [entry.dispatch(["health", "--servers", "a:1", *words]) for words in ((), flags)]

    assert exit_codes(LAG_S_MAX) == [codes.OK, codes.OK]
    assert exit_codes(LAG_S_MAX + 1) == [codes.OK, codes.CHECK_FAILED]
    assert "node 3 is far behind" in capsys.readouterr().out


@pytest.mark.parametrize(("node", "code"), [(3, codes.OK), (4, codes.OK), (9, codes.USAGE)])
def test_only_a_node_of_the_cluster_can_be_spared(node, code, monkeypatch):
    """Nodes 1 to 3 respond, and the metadata group also records node 4."""
    monkeypatch.setattr(health, "poll_nodes", lambda *_: (healthy_nodes(), VIEW))
    assert entry.run(["health", "--servers", "a:1", "--without", str(node)]) == code


@pytest.mark.parametrize(
    ("flags", "code"),
    [
        ("--without 2 --without 3", codes.CHECK_FAILED),
        ("--without 2,3", codes.CHECK_FAILED),
        ("--without 2,4", codes.OK),
    ],
)
def test_several_nodes_are_checked_together(flags, code, monkeypatch):
    """The groups can spare any one of nodes 1 to 3, and node 4 holds no replica."""
    monkeypatch.setattr(health, "poll_nodes", lambda *_: (healthy_nodes(), VIEW))
    assert entry.run(["health", "--servers", "a:1", *flags.split()]) == code


def test_strict_health_fails_without_the_list_of_nodes() -> None:
    assert assess(healthy_nodes(), VIEW).level == "OK"
    found = assess(healthy_nodes(), None)
    assert (found.level, found.problems) == ("WARNING", [UNKNOWN_MEMBERS])


def test_a_group_of_which_no_replica_responds_is_not_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the statuses nor the leader's list mention group 2."""
    described = pb.ClusterDescription(groups=[pb.GroupDescription(group=group) for group in range(3)])
    monkeypatch.setattr(Admin, "members", lambda _: VIEW)
    monkeypatch.setattr(status, "cluster_of", lambda *_, **__: described)
    found = assess(healthy_nodes(), view_of(healthy_nodes(), 1))
    assert (found.level, found.serving) == ("UNAVAILABLE", {0: 1, 1: 1, 2: 0})


def test_a_server_with_another_directory_does_not_allow_a_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    *others, third = healthy_nodes()
    monkeypatch.setattr(health, "poll_nodes", lambda *_: ([*others, replace(third, node_uuid="ff")], VIEW))
    assert entry.dispatch(["health", "--servers", "a:1", "--without", "2"]) == codes.CHECK_FAILED
