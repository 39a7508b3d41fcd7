"""Tests the flags, dry runs, JSON output, completion conditions and exit codes of `paramserver node`."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from unittest.mock import patch

import pytest

from paramserver.admin import status
from paramserver.admin.requests import ClusterView, RequestRejected, Unreachable
from paramserver.cli import changes, codes, entry
from tests.unit.cli.scripted_admin import HEALTHY, PLANNED, ScriptedAdmin, group, move, node
from tests.unit.cli.status_helpers import NODE

AT = ("--servers", "h:1")
Command = Callable[..., int]


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> ScriptedAdmin:
    scripted = ScriptedAdmin()
    monkeypatch.setattr(changes, "admin_of", lambda values: scripted)
    monkeypatch.setattr(changes, "POLL_S", 0.001)
    monkeypatch.setattr(status, "ask_all", lambda addresses: [status.UnreachableNode(one, "") for one in addresses])
    return scripted


def command(*args: str) -> int:
    return entry.run([*args, *AT])


def test_list_shows_up_down_and_removed_nodes(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """The table has one row per node, with a note for a node that has not been notified yet."""
    gone = node(3, up=False, state="removed", replicas=0)
    admin.views = (replace(HEALTHY, nodes=(node(1, leads=1), node(2, up=False, knows_directory=False), gone)),)
    assert command("node", "list") == codes.OK
    head, first, second, third = capsys.readouterr().out.splitlines()
    assert head.split() == ["node", "address", "reachable", "state", "replicas", "leads", "directory", "note"]
    assert first.split() == ["1", "h:1", "up", "active", "1", "1", "ab" * 6]
    assert second.split() == ["2", "h:2", "DOWN", "active", "1", "0", "ab" * 6, "not", "notified", "yet"]
    assert third.split()[:4] == ["3", "h:3", "-", "removed"]


def test_list_tells_a_wiped_node_from_a_dead_one(
    admin: ScriptedAdmin, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.views = (replace(HEALTHY, nodes=(node(1, up=False),)),)
    monkeypatch.setattr(status, "ask_all", lambda addresses: [replace(NODE, state="waiting")])
    assert command("node", "list") == codes.OK
    assert capsys.readouterr().out.splitlines()[1].split()[:3] == ["1", "h:1", "WIPED"]


def test_list_json_contains_nodes_and_moves(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """While a replica moves to node 4, `node list --json` reports three active nodes and the move's destination."""
    admin.views = (replace(HEALTHY, moves=(move(7, 1, 3, 4),)),)
    assert command("node", "list", "--json") == codes.OK
    shown = json.loads(capsys.readouterr().out)
    assert [(listed["node"], listed["state"], listed["up"]) for listed in shown["nodes"]] == [
        (number, "active", True) for number in (1, 2, 3)
    ]
    assert shown["moves"][0]["to_node"] == 4


def test_dry_run_prints_steps_and_quorums_without_waiting(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]
) -> None:
    """`node remove --dry-run` sends one dry-run request, prints the plan and never polls the cluster."""
    assert command("node", "remove", "3", "--dry-run") == codes.OK
    assert capsys.readouterr().out.splitlines() == [
        "dry run, nothing was changed. Planned steps:",
        f"  {PLANNED.steps[0]}",
        "quorums:",
        f"  {PLANNED.arithmetic[0]}",
    ]
    ((request, dry),) = admin.changes
    assert (request.remove.node, dry, admin.asked) == (3, True, 0)


def test_json_result_goes_to_stdout_and_progress_to_stderr(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]
) -> None:
    """`node replace --json` waits for a lagging learner. Its stdout contains only the JSON result."""
    admin.views = (
        replace(HEALTHY, moves=(move(7, 1, 3, 4, trouble="it lags"),)),
        replace(HEALTHY, groups=(group(1, 1, 1, 2, 4),), nodes=(node(1), node(2), node(3, state="removed"))),
    )
    assert command("node", "replace", "3", "4", "--json") == codes.OK
    captured = capsys.readouterr()
    assert json.loads(captured.out) == {
        "steps": list(PLANNED.steps),
        "arithmetic": list(PLANNED.arithmetic),
        "moves": [7],
        "dry_run": False,
        "done": True,
    }
    assert "catching up as a learner (it lags)" in captured.err
    assert captured.err.endswith("done\n")


DRAINING = replace(HEALTHY, nodes=(node(1, leads=1), node(2), node(3, state="draining")))
MOVING = replace(DRAINING, moves=(move(7, 1, 3, 4),))
EMPTIED = replace(DRAINING, groups=(group(1, 1, 1, 2, 4),))


@pytest.mark.parametrize(
    ("args", "not_yet", "then"),
    [
        (("add", "4=h:4"), HEALTHY, replace(HEALTHY, nodes=(*HEALTHY.nodes, node(4)))),
        (
            ("remove", "3"),
            replace(HEALTHY, nodes=(node(1), node(2, knows_directory=False), node(3, state="removed"))),
            replace(HEALTHY, nodes=(node(1), node(2), node(3, state="removed", up=False, knows_directory=False))),
        ),
        (("replace", "3", "3=h:9"), replace(HEALTHY, moves=(move(7, 1, 3, 3),)), HEALTHY),
        (("replace", "3", "4"), EMPTIED, replace(EMPTIED, nodes=(node(1), node(2), node(3, state="removed")))),
        (("drain", "3"), MOVING, EMPTIED),
        (("drain", "1", "--leaders-only"), HEALTHY, replace(HEALTHY, groups=(group(1, 2, 1, 2, 3),))),
        (("drain", "3", "--undo"), replace(HEALTHY, moves=(move(7, 1, 3, 4, cancelled=True),)), HEALTHY),
    ],
    ids=["add", "remove", "replace the folder", "replace", "drain", "drain leaders", "undo"],
)
def test_command_waits_until_the_change_is_complete(
    admin: ScriptedAdmin,
    capsys: pytest.CaptureFixture[str],
    args: tuple[str, ...],
    not_yet: ClusterView,
    then: ClusterView,
) -> None:
    """The cluster shows the completed change at the third poll. The command then stops polling and prints `done`."""
    admin.views = (not_yet, not_yet, then)
    assert command("node", *args) == codes.OK
    assert admin.asked == 3
    assert capsys.readouterr().out.endswith("done\n")


@pytest.mark.parametrize("args", [("replace", "3", "3=h:3"), ("replace", "3", "4")], ids=" ".join)
def test_command_fails_if_its_moves_were_cancelled(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str], args: tuple[str, ...]
) -> None:
    """The moves disappear without creating their replicas. The command neither prints `done` nor keeps waiting."""
    admin.views, admin.after_change = (MOVING, HEALTHY), PLANNED
    assert command("node", *args, "--timeout", "5") == codes.REFUSED
    captured = capsys.readouterr()
    assert "a move was cancelled" in captured.err
    assert "done" not in captured.out


WAITING = replace(DRAINING, moves=(move(0, 1, 3, 0, replica=0, stage="create", trouble="other moves come first"),))


def test_drain_waits_for_its_turn_and_for_a_move_to_its_node(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.views = (WAITING, MOVING, replace(EMPTIED, moves=(move(8, 1, 2, 3),)), EMPTIED)
    assert (command("node", "drain", "3"), admin.asked, len(admin.changes)) == (codes.OK, 4, 1)
    assert "group 1: its replica on node 3 waits to be moved (other moves come first)" in capsys.readouterr().out


def test_drain_fails_if_it_is_undone(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    admin.views = (MOVING, replace(HEALTHY, nodes=(node(1), node(2), node(3))))
    assert command("node", "drain", "3") == codes.REFUSED
    assert "the drain of node 3 was undone" in capsys.readouterr().err


def test_drain_gives_a_silent_node_a_moment(admin: ScriptedAdmin) -> None:
    admin.views = (EMPTIED,)
    silent = RequestRejected("node 4 not responding", code="FAILED_PRECONDITION", condition="NODE_SILENT")
    with patch.object(admin, "change", side_effect=[silent, PLANNED]):
        assert command("node", "drain", "3") == codes.OK
    admin.answer = silent
    assert command("node", "drain", "3", "--timeout", "0.1") == codes.REFUSED


def test_replace_fails_if_the_replicas_go_elsewhere(admin: ScriptedAdmin) -> None:
    admin.views = (MOVING, WAITING)
    assert command("node", "replace", "3", "4") == codes.REFUSED


def test_timeout_reports_that_the_change_continues(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """A drain that exceeds --timeout exits with LATER and a hint. With --no-wait, the same drain exits with OK."""
    admin.views = (MOVING,)
    assert command("node", "drain", "3", "--timeout", "0.1") == codes.LATER
    cause, hint = capsys.readouterr().err.splitlines()
    assert "did not finish within 0.1 s; it continues in the background" in cause
    assert "paramserver group list" in hint
    assert command("node", "drain", "3", "--no-wait") == codes.OK


def test_ctrl_c_reports_whether_the_change_continues(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """The message depends on when Ctrl-C arrives: after the change is recorded, during the request, or in a dry run."""

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    admin.views = (MOVING,)
    admin.members = interrupt  # type: ignore[method-assign,assignment]
    assert command("node", "drain", "3") == codes.INTERRUPTED
    cause, hint = capsys.readouterr().err.splitlines()
    assert "the recorded change continues in the background" in cause
    assert "paramserver group list" in hint
    admin.change = interrupt  # type: ignore[method-assign,assignment]
    assert command("node", "drain", "3") == codes.INTERRUPTED
    assert "if the change was recorded" in capsys.readouterr().err
    assert command("node", "drain", "3", "--dry-run") == codes.INTERRUPTED
    assert capsys.readouterr().err == "interrupted\n"


def test_command_waits_through_a_metadata_group_outage(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two polls fail because group 0 is unreachable. The command reports the outage once and then succeeds."""
    admin.views = (Unreachable("group 0 is away"), Unreachable("group 0 is away"), EMPTIED)
    assert command("node", "drain", "3") == codes.OK
    assert capsys.readouterr().out.count("waiting: group 0 is away") == 1


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (RequestRejected("needs 2; up: 1", "start node 2", code="FAILED_PRECONDITION"), codes.REFUSED),
        (RequestRejected("no node has the number 9", code="NOT_FOUND"), codes.USAGE),
        (RequestRejected("node: expected another", code="INVALID_ARGUMENT"), codes.USAGE),
        (Unreachable("nobody answered", "start them"), codes.UNREACHABLE),
    ],
)
def test_each_admin_error_maps_to_an_exit_code(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str], error: RequestRejected | Unreachable, code: int
) -> None:
    admin.answer = error
    assert command("node", "drain", "2") == code
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.splitlines()[0] == f"paramserver: {error.cause}"


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (("add", "4"), "NODE '4'"),
        (("add", "4=h:4,5=h:5"), "expected one node"),
        (("replace", "3", "3"), "give the address of the restarted server: 3=host:port"),
        (("drain", "1", "--leaders-only", "--undo"), "choose one"),
        (("drain",), "NODE is missing"),
        (("remove", "0"), "an integer from 1 to 65535"),
        (("drain", "1", "--dryrun"), "did you mean --dry-run?"),
    ],
)
def test_invalid_flags_send_no_request(
    admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str], args: tuple[str, ...], problem: str
) -> None:
    assert command("node", *args) == codes.USAGE
    assert problem in capsys.readouterr().err
    assert (admin.changes, admin.asked) == ([], 0)


def test_add_waits_for_a_server_that_is_starting(admin: ScriptedAdmin, capsys: pytest.CaptureFixture[str]) -> None:
    """The command repeats its request until the server responds or --timeout has passed. A dry run does not wait."""
    admin.answer = RequestRejected(
        "no server responds at h:4: connection refused", code="FAILED_PRECONDITION", condition="NOT_STARTED"
    )
    admin.views = (replace(HEALTHY, nodes=(*HEALTHY.nodes, node(4))),)
    assert (command("node", "add", "4=h:4", "--dry-run"), len(admin.changes)) == (codes.REFUSED, 1)
    with patch.object(admin, "change", side_effect=[admin.answer, admin.answer, PLANNED]):
        assert command("node", "add", "4=h:4") == codes.OK
    assert capsys.readouterr().out.count("waiting: no server responds at h:4") == 1
    assert command("node", "add", "4=h:4", "--timeout", "0.1") == codes.REFUSED
