"""Tests the tables and JSON output of `paramserver status`."""

import json
import sys
from dataclasses import replace

import pytest

from paramserver.admin.requests import ClusterView
from paramserver.admin.status import (
    Answer,
    BlockReport,
    MemberReport,
    ShardReport,
    UnreachableNode,
    leader_of,
    leaders,
)
from paramserver.cli import entry
from paramserver.cli.cluster import health
from paramserver.cli.cluster import status as command
from paramserver.text import columns
from tests.unit.cli.scripted_admin import move, node
from tests.unit.cli.status_helpers import GROUP, MODEL, NODE, healthy_nodes

FOLLOWER = replace(NODE, node=2, groups=(replace(GROUP, replica=2, role="follower"),))


def test_status_shows_nodes_models_and_blocks() -> None:
    """Two nodes are up and one is unreachable. The output shows the cause, the escaped model name, ranks, sizes and
    digests.
    """
    lines = command.lines((NODE, FOLLOWER, UnreachableNode("127.0.0.1:3", "connection refused")), blocks=True)
    text = "\n".join(lines)
    assert "UNREACHABLE (connection refused)" in text
    assert any(line.startswith("?") for line in lines)
    assert any(
        line.startswith("3 ") for line in command.lines((NODE, UnreachableNode("127.0.0.1:3", "connection refused", 3)))
    )
    assert "dig\\x0aits" in text
    assert "0:held" in text
    assert "2.5 MB" in text
    assert ("ab" * 6) in text
    assert "DAMAGED" not in text


def test_different_digests_at_the_same_version_are_reported() -> None:
    """Two replicas have different digests for a block. That is a mismatch only if their versions are equal."""

    def drawn(version: int, digest: str) -> str:
        group = replace(FOLLOWER.groups[0], blocks=(BlockReport(1, 0, version, digest),))
        return "\n".join(command.lines((NODE, replace(FOLLOWER, groups=(group,)))))

    assert "equal" in drawn(7, "ab" * 16)
    assert "equal" in drawn(6, "cd" * 16)
    assert "DIFFER in block 0" in drawn(7, "cd" * 16)


def test_corrupt_replica_is_shown_with_its_cause() -> None:
    broken = replace(FOLLOWER, groups=(replace(FOLLOWER.groups[0], role="", problem="group 1: damage in segment 3"),))
    text = "\n".join(command.lines((NODE, broken)))
    assert "up, 1 unhealthy replica" in text
    assert "DAMAGED" in text
    assert "! node 2, group 1: damage in segment 3" in text


def test_a_full_disk_is_shown_while_it_is_full() -> None:
    """The text and JSON both flag a full disk, because heartbeats and reads continue and would hide it."""
    full = replace(FOLLOWER, disk_full=True)
    assert "up, DISK FULL" in "\n".join(command.lines((NODE, full)))
    assert "DISK FULL" not in "\n".join(command.lines((NODE, FOLLOWER)))
    assert [node["disk_full"] for node in command.as_json((NODE, full))["nodes"]] == [False, True]


def test_json_contains_leaders_blocks_and_unreachable_nodes() -> None:
    shown = json.loads(json.dumps(command.as_json((NODE, UnreachableNode("b:1", "gone")))))
    assert shown["leaders"] == {"1": 1}
    assert shown["nodes"][0]["groups"][0]["blocks"][0]["version"] == 7
    assert shown["unreachable"] == [{"address": "b:1", "cause": "gone", "node": 0}]


def test_leader_with_the_highest_term_is_reported() -> None:
    """Two nodes claim leadership in terms 3 and 4, and the second is reported. A follower alone yields no leader."""
    newer = replace(FOLLOWER, groups=(replace(FOLLOWER.groups[0], role="leader", term=4),))
    leader = leader_of((NODE, newer), 1)
    assert leader is not None
    assert leader.node == 2
    assert leaders((NODE, FOLLOWER)) == {1: 1}
    assert leader_of((FOLLOWER,), 1) is None


MEMBERS = (
    MemberReport(1, 1, "voter", 9),
    MemberReport(65_536, 4, "incoming", 9),
    MemberReport(2, 2, "outgoing", 9),
    MemberReport(65_537, 5, "learner", 2),
)


def test_status_shows_members_moves_and_node_states() -> None:
    """During a move from node 2 to node 4, the text and JSON show the move's stage and each node's state."""
    leading = replace(NODE, node_uuid="ab" * 16, address="h:1", groups=(replace(GROUP, members=MEMBERS, joint=True),))
    view = ClusterView(
        5,
        (node(1, state="no leaders"), node(2, state="draining"), node(3, state="removed", up=False), node(6)),
        (),
        (move(7, 1, 2, 4, stage="swap"),),
        (),
    )
    responses = (leading, UnreachableNode("h:2", "refused"), UnreachableNode("h:6", "refused"))
    shown = command.lines(responses, view=view)
    rows = [line.split() for line in shown]
    assert ["1", "1", "1", "5", "node", "4", "joining,", "node", "2", "leaving"] in rows
    assert ["1", "h:1", "up,", "no", "leaders", "2", "0.1.0", "numpy"] in rows
    assert ["2", "h:2", "draining,", "UNREACHABLE", "(refused)"] in rows
    assert ["3", "h:3", "removed"] in rows
    assert ["6", "h:6", "UNREACHABLE", "(refused)"] in rows
    assert "group 1: replica 65536 on node 4 is becoming a voter" in shown
    placement = command.as_json(responses, view)["placement"]
    assert [listed["state"] for listed in placement["nodes"]] == ["no leaders", "draining", "removed", "active"]
    assert placement["moves"][0]["stage"] == "swap"


def test_status_lists_both_nodes_that_share_an_address() -> None:
    view = ClusterView(5, (node(2, address="h:1", state="draining"), node(1, node_uuid="00")), (), (), ())
    rows = [" ".join(line.split()) for line in command.lines((replace(NODE, address="h:1"),), view=view)]
    assert {"1 h:1 up 2 0.1.0 numpy", "2 h:1 UNREACHABLE (another node has its address)"} <= set(rows)


def test_status_works_without_a_metadata_group_leader() -> None:
    shown = "\n".join(command.lines((NODE,)))
    assert "group 0 has no reachable leader" in shown
    assert command.as_json((NODE,))["placement"] is None


def test_long_problems_and_alarms_are_not_truncated() -> None:
    """Messages of over 300 characters are printed in full, because they end with the repair instructions."""
    problem, alarm = "damaged at " + "x" * 300 + ", replace it", "a disk " + "y" * 300 + ", make room"
    node = replace(NODE, groups=(replace(GROUP, problem=problem),), alarms=(alarm,))
    text = "\n".join(command.lines((node, FOLLOWER)))
    assert ", replace it" in text
    assert ", make room" in text


def test_tables_fit_the_width_with_long_names_and_many_groups() -> None:
    """With 40 groups and very long names, the tables fit 80 and 132 columns and still list the last shard."""
    names = ("resnet50-" * 12, "模型" * 40)
    models = tuple(
        replace(MODEL, model=at, name=name, shards=tuple(ShardReport(group, 0, 12) for group in range(1, 40)))
        for at, name in enumerate(names, 1)
    )
    groups = tuple(replace(GROUP, group=at, commit_index=10**9, state_bytes=10**11) for at in range(40))
    crowded = replace(NODE, groups=groups, models=models, address=f"{'node.' * 20}example:7101", disk_full=True)
    for width in (80, 132):
        shown = command.lines((crowded, UnreachableNode("b:1", "gone " * 30)), blocks=True, width=width)
        tables = [line for line in shown if not line.startswith(("!", "health"))]
        assert max(map(columns, tables)) <= width
    assert any("39:12" in line for line in shown)


SERVING = replace(NODE, groups=(replace(GROUP, group=0, serving=True, blocks=()), replace(GROUP, serving=True)))
DIVERGED = replace(FOLLOWER, groups=(replace(FOLLOWER.groups[0], blocks=(BlockReport(1, 0, 7, "cd" * 16),)),))
NO_RECORDS = ClusterView(5, (), (), (), ())
SERVED = "nodes respond; every group has a working leader"


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ((SERVING, FOLLOWER), [f"health OK: 2 of 2 {SERVED}"]),
        ((SERVING, UnreachableNode("h:3", "refused")), [f"health OK: 1 of 1 {SERVED}"]),  # Node 3 was removed.
        (
            (SERVING, FOLLOWER, UnreachableNode("h:2", "refused")),
            [f"health WARNING: 2 of 3 {SERVED}", "! no response from h:2: refused"],
        ),
        ((replace(SERVING, alarms=("full",)),), [f"health WARNING: 1 of 1 {SERVED}", "! node 1: full"]),
        (
            (SERVING, DIVERGED),
            [f"health WARNING: 2 of 2 {SERVED}", "! model dig\\x0aits: the replicas' digests DIFFER in block 0"],
        ),
        ((FOLLOWER,), ["health UNAVAILABLE: 1 of 1 nodes respond; groups 0 1 have no working leader"]),
    ],
)
def test_status_begins_with_the_health_and_its_reasons(responses: tuple[Answer, ...], expected: list[str]) -> None:
    shown = command.lines(responses, view=ClusterView(5, (node(3, state="removed", up=False),), (), (), ()))
    margin = [] if "UNAVAILABLE" in expected[0] else ["replicas 3: the cluster survives no more server failures"]
    assert shown[: shown.index("")] == expected + margin


def test_models_and_runs_precede_the_groups_and_internal_models_follow_them() -> None:
    models = tuple(replace(MODEL, model=at, name=name) for at, name in enumerate(("gpt", "gpt@7", "digits"), 1))
    run = {"name": "gpt", "step": 7, "active": True, "storage": "servers", "versions": [{"age_s": 3}]}
    shown = command.lines((replace(SERVING, models=models),), stored=[run], view=NO_RECORDS)
    first = [line.split()[0] for line in shown if line]
    assert first[:7] == ["health", "replicas", "model", "digits", "run", "gpt", "cluster"]
    assert first[-3:] == ["internal", "gpt", "gpt@7"]


def test_the_verdict_stays_visible_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With twelve data groups, the summary fits 24 lines, and --all repeats the verdict. A pipe gets every replica."""
    view = replace(NO_RECORDS, nodes=tuple(node(number, node_uuid=NODE.node_uuid) for number in (1, 2, 3)))
    monkeypatch.setattr(health, "poll_nodes", lambda *_, **__: (healthy_nodes(groups=13), view))
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setenv("COLUMNS", "100")

    def shown(*flags: str) -> list[str]:
        assert entry.dispatch(["status", "--servers", "a:1", *flags]) == 0
        return capsys.readouterr().out.splitlines()

    piped, complete = shown(), shown("--all")
    assert sum("follower" in line for line in piped) == 26
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert len(shown()) < 24
    assert shown()[0] == piped[0] == f"health OK: 3 of 3 {SERVED}"
    assert shown("--all") == [*complete, "", piped[0], "replicas 3: the cluster survives 1 more server failure"]
