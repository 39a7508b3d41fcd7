"""Tests the flags, tables, JSON output and completion conditions of `paramserver group`."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Sequence
from dataclasses import replace

import pytest

from paramserver.admin import status
from paramserver.admin.requests import LeftoverView
from paramserver.admin.status import Answer, GroupReport, MemberReport, NodeReport, UnreachableNode
from paramserver.cli import changes, codes, entry
from paramserver.cli.cluster import groups
from tests.unit.cli.scripted_admin import HEALTHY, ScriptedAdmin, group, move

AT = ("--servers", "h:1")
STATE = GroupReport(
    group=1,
    replica=1,
    role="leader",
    term=4,
    leader_node=1,
    commit_index=90,
    applied_index=90,
    last_index=91,
    snapshot_index=50,
    flushed_index=91,
    problem="",
    state_bytes=10,
    first_index=41,
    members=(
        MemberReport(1, 1, "voter", 91),
        MemberReport(2, 2, "voter", 90),
        MemberReport(65_536, 4, "incoming", 88),
        MemberReport(3, 3, "outgoing", 0),
    ),
    configuration_index=80,
    joint=True,
    next_replica=65_537,
)
NODE = NodeReport(1, "h:1", "cafe", "00", 2, "0.1.0", "fsync", (STATE,), (), ())
SECOND = replace(NODE, node=2, address="h:2", groups=(replace(STATE, replica=2, role="follower", forgetful=True),))


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> ScriptedAdmin:
    scripted = ScriptedAdmin()
    monkeypatch.setattr(changes, "admin_of", lambda values: scripted)
    monkeypatch.setattr(changes, "POLL_S", 0.001)
    return scripted


def mock_status(monkeypatch: pytest.MonkeyPatch, *responses: Answer) -> None:
    """Make status queries return these responses."""

    def ask_all(addresses: Sequence[str], **_: object) -> tuple[Answer, ...]:
        return responses

    monkeypatch.setattr(status, "ask_all", ask_all)
    monkeypatch.setattr(status, "cluster_of", lambda addresses, **_: None)


def command(*args: str) -> int:
    return entry.run([*args, *AT])


def test_list_shows_members_moves_and_their_progress(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """The table has one row per group. Notes below it describe a lagging learner, a cancelled move and a leftover
    replica.
    """
    admin.views = (
        replace(
            HEALTHY,
            groups=(group(1, 1, 1, 2, 3, learner=4), group(2, 0, 1, 2, 3)),
            moves=(move(7, 1, 3, 4, trouble="it lacks 5 bytes"), move(8, 2, 1, 4, cancelled=True)),
            leftovers=(LeftoverView(1, 9, 3, ""),),
        ),
    )
    assert command("group", "list") == codes.OK
    out = capsys.readouterr().out.splitlines()
    assert [line.split() for line in out[:3]] == [
        ["group", "leader", "term", "on", "nodes", "moving"],
        ["1", "1", "4", "1", "2", "3", "4", "(learner)", "3", "->", "4"],
        ["2", "none", "4", "1", "2", "3", "1", "->", "4"],
    ]
    assert out[3:] == [
        "group 1: replica 65536 on node 4 is catching up as a learner: it lacks 5 bytes",
        "group 2: replica 65536 on node 4 is being cancelled",
        "group 1: replica 9 on node 3 is no longer a member and will be deleted",
    ]


def test_list_shows_the_zones_of_each_group(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """Node 3 does not respond, and waits to be drained."""
    first = group(1, 1, 1, 2, 3)
    members = tuple(replace(one, zone=zone) for one, zone in zip(first.members, ("a", "b", ""), strict=True))
    admin.views = (replace(HEALTHY, groups=(replace(first, members=members),), moves=(move(0, 1, 3, 0),)),)
    assert command("group", "list") == codes.OK
    head, row, note = (" ".join(line.split()) for line in capsys.readouterr().out.splitlines())
    assert (head, row) == ("group leader term on nodes in zones moving", "1 1 4 1 2 3 a b ? 3 -> ?")
    assert note == "group 1: its replica on node 3 waits to be moved"


def test_list_json_contains_leader_and_members(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    assert command("group", "list", "--json") == codes.OK
    shown = json.loads(capsys.readouterr().out)
    assert shown["groups"][0]["leader_node"] == 1
    assert [member["role"] for member in shown["groups"][0]["members"]] == ["voter"] * 3
    assert shown["moves"] == shown["leftovers"] == []


def test_show_prints_leader_configuration_and_replica_state(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A group is in joint consensus with one node unreachable. The output shows its leader, members, log range and
    forgetful replica.
    """
    mock_status(monkeypatch, NODE, SECOND, UnreachableNode("h:3", "refused"))
    assert command("group", "show", "1") == codes.OK
    out = capsys.readouterr().out
    assert "leader node 1 (replica 1), term 4" in out
    assert "configuration at index 80, joint" in out
    assert ["65536", "4", "incoming", "88"] in [line.split() for line in out.splitlines()]
    assert "41..91" in out
    assert "joint, FORGETFUL" in out


def test_show_fits_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "50")
    assert max(map(len, groups.lines(1, [(NODE, STATE), (SECOND, SECOND.groups[0])])[2:])) <= 50


def test_show_json_lists_each_replica(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    mock_status(monkeypatch, NODE, SECOND)
    assert command("group", "show", "1", "--json") == codes.OK
    shown = json.loads(capsys.readouterr().out)
    assert [replica["node"] for replica in shown["replicas"]] == [1, 2]
    assert shown["replicas"][0]["joint"] is True


@pytest.mark.parametrize(
    ("responses", "code", "message"),
    [
        ((UnreachableNode("h:1", "connection refused"),), codes.UNREACHABLE, "h:1: connection refused"),
        ((NODE,), codes.USAGE, "no node holds a replica of group 9; known groups: 1"),
    ],
)
def test_show_fails_for_unreachable_servers_or_unknown_group(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    responses: tuple[Answer, ...],
    code: int,
    message: str,
) -> None:
    mock_status(monkeypatch, *responses)
    assert command("group", "show", "9") == code
    assert message in capsys.readouterr().err


def test_marks_show_transfer_stalled_disk_removal_and_quiescence() -> None:
    marks = groups.marks(replace(STATE, joint=False, transferee=3, removed=True, storage_stalled=True, quiesced=True))
    assert marks == "transferring leadership to replica 3, DISK STALLED, removed, quiescent"


def test_replica_being_rebuilt_is_not_marked_as_disk_stalled() -> None:
    marks = groups.marks(replace(STATE, joint=False, distrusted="model 7 block 1", storage_stalled=True))
    assert "STATE WRONG (being rebuilt)" in marks
    assert "DISK" not in marks


def test_transfer_waits_until_the_target_node_leads(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """The command sends one request and finishes at the third poll, which shows node 2 as the leader."""
    admin.views = (HEALTHY, HEALTHY, replace(HEALTHY, groups=(group(1, 2, 1, 2, 3),)))
    assert command("group", "transfer", "1", "--to", "2") == codes.OK
    ((request, dry),) = admin.changes
    assert (request.transfer.group, request.transfer.to_node, dry, admin.asked) == (1, 2, False, 3)
    assert capsys.readouterr().out.endswith("done\n")


def test_move_waits_until_the_new_member_replaces_the_old(admin: ScriptedAdmin) -> None:
    """The command keeps polling while node 4 is a learner, and finishes when it has replaced node 3."""
    moving = replace(HEALTHY, groups=(group(1, 1, 1, 2, 3, learner=4),), moves=(move(7, 1, 3, 4),))
    admin.views = (moving, replace(HEALTHY, groups=(group(1, 1, 1, 2, 4),)))
    assert command("group", "move", "1", "--from", "3", "--to", "4") == codes.OK
    assert admin.asked == 2


def test_move_fails_when_it_is_cancelled(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    admin.views = (replace(HEALTHY, moves=(move(7, 1, 3, 4, cancelled=True),)), HEALTHY)
    assert command("group", "move", "1", "--from", "3", "--to", "4") == codes.REFUSED
    assert "was cancelled; node 3 keeps its replica" in capsys.readouterr().err


def test_cancel_waits_until_the_move_is_gone(admin: ScriptedAdmin) -> None:
    admin.views = (replace(HEALTHY, moves=(move(7, 1, 3, 4, cancelled=True),)), HEALTHY)
    assert command("group", "cancel", "1") == codes.OK
    assert admin.asked == 2


def test_transfer_dry_run_prints_the_quorum_without_waiting(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command("group", "transfer", "1", "--to", "2", "--dry-run") == codes.OK
    assert "needs 2; up: 1, 2" in capsys.readouterr().out
    assert (admin.changes[0][1], admin.asked) == (True, 0)


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (("transfer", "1"), "--to is missing"),
        (("move", "1", "--from", "2", "--to", "2"), "--from and --to are both 2"),
        (("show", "x"), "an integer from 0 to 65535"),
    ],
)
def test_invalid_flags_send_no_request(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str], args: tuple[str, ...], problem: str
) -> None:
    assert command("group", *args) == codes.USAGE
    assert problem in capsys.readouterr().err
    assert (admin.changes, admin.asked) == ([], 0)


def test_hint_distinguishes_missing_token_from_stopped_servers() -> None:
    shown = groups.unanswered(
        [UnreachableNode("a:1", "UNAUTHENTICATED: no access token was sent", code="UNAUTHENTICATED")]
    )
    assert "PARAMSERVER_ACCESS_TOKEN" in shown.hint
    assert "that the servers are running" in groups.unanswered([UnreachableNode("a:1", "connection refused")]).hint
