"""When `paramserver health` calls a cluster healthy, and when a node may go."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.admin.status import Answer, MemberSnapshot, UnreachableNode
from paramserver.cli import codes, entry, health
from tests.unit.cli.status_helpers import GROUP, NODE


def cluster(match: dict[int, int], *, commit: int = 100, joint: bool = False) -> list[Answer]:
    """Group 1 on nodes 1 to 3, led by node 1. `match`: up to where those that answer have the log."""
    members = tuple(MemberSnapshot(node, node, "voter", match.get(node, 0)) for node in (1, 2, 3))
    leads = replace(GROUP, serving=True, commit_index=commit, last_index=commit, members=members, joint=joint)
    follows = replace(leads, role="follower", serving=False)
    return [
        replace(NODE, node=node, groups=(leads if node == 1 else follows,))
        if node in match
        else UnreachableNode("127.0.0.1:9", "silent", node)
        for node in (1, 2, 3)
    ]


def test_a_group_is_served_by_a_leader_that_serves() -> None:
    answers = cluster({1: 100, 2: 100})
    assert health.serving(answers, None) == {0: 0, 1: 1}, "nobody hosts group 0 here"
    deaf = [replace(one, groups=(replace(one.groups[0], serving=False),)) for one in answers[:2]]  # type: ignore[union-attr]
    assert health.serving(deaf, None)[1] == 0


def test_a_node_may_go_when_a_majority_of_the_others_has_caught_up() -> None:
    well = cluster({1: 100, 2: 100, 3: 100})
    assert [health.bound_to(well, node, {1: 100}) for node in (1, 2, 3)] == [[], [], []]
    behind = cluster({1: 100, 2: 100, 3: 40})
    assert [health.bound_to(behind, node, {1: 100}) for node in (1, 2, 3)] == [[1], [1], []]
    assert health.bound_to(behind, 2, {1: 40}) == [], "it had caught up with what was committed a moment ago"
    gone = cluster({1: 100, 2: 100})
    assert [health.bound_to(gone, node, {1: 100}) for node in (1, 2, 3)] == [[1], [1], []]
    assert health.bound_to(cluster({1: 100, 2: 100, 3: 100}, joint=True), 2, {1: 100}) == [1]


def test_where_no_server_answers_nothing_is_said_of_groups(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """They may well be served, such as for those who show a token."""
    answers = [UnreachableNode("a:1", "UNAUTHENTICATED: no access token was sent")]
    monkeypatch.setattr(health, "look", lambda *_: (answers, {0: 0}))
    assert entry.dispatch(["health", "--servers", "a:1"]) == codes.UNREACHABLE
    assert capsys.readouterr().out == "no response from a:1: UNAUTHENTICATED: no access token was sent\n"
