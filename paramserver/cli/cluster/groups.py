"""Implements `paramserver group list|show|transfer|move|cancel`.

This module defines the flags, formats the Raft groups and decides when each change is complete. `changes` sends the
change requests and waits for them.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.changes import (
    CHANGING,
    LOOKING,
    STAGES,
    Verb,
    change,
    fetch_view,
    group_number,
    node_number,
)
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import SENTENCE_MAX, escape, listing

if TYPE_CHECKING:
    from paramserver.admin.requests import ClusterView
    from paramserver.admin.status import Answer, GroupReport, NodeReport
    from paramserver.admin.stopped_groups import Stopped

SOME = "--servers 127.0.0.1:7101"
GROUP = Flag("GROUP", "the group number; 0 is the metadata group", group_number, metavar="G", required=True)


def _list(values: flags.Values) -> int:
    view = fetch_view(values)
    if values["json"]:
        print(json.dumps({"groups": [asdict(group) for group in view.groups],
                          "moves": [asdict(move) for move in view.moves],
                          "leftovers": [asdict(one) for one in view.leftovers]}))  # fmt: skip
        return codes.OK
    rows = []
    has_zones = any(one.zone for group in view.groups for one in group.members)
    for group in view.groups:
        zones = [" ".join(escape(one.zone) or "?" for one in group.members)] * has_zones
        members = " ".join(_member(one.node, one.role) for one in group.members)
        moving = [f"{one.from_node} -> {one.to_node or '?'}" for one in view.moves if one.group == group.group]
        rows.append((str(group.group), str(group.leader_node) if group.leader_node else "none", str(group.term),
                     members, *zones, ", ".join(moving)))  # fmt: skip
    head = ("group", "leader", "term", "on nodes", *["in zones"] * has_zones, "moving")
    print("\n".join([*listing(head, rows), *underway(view)]))
    return codes.OK


def underway(view: ClusterView) -> list[str]:
    """Return a line for each replica move in progress, and for each replica that is waiting to be deleted."""
    out = []
    for move in view.moves:
        state = "being cancelled" if move.cancelled else STAGES[move.stage]
        trouble = f": {escape(move.trouble, SENTENCE_MAX)}" if move.trouble else ""
        if move.is_waiting:
            out += [f"group {move.group}: its replica on node {move.from_node} waits to be moved{trouble}"]
        else:
            out += [f"group {move.group}: replica {move.replica} on node {move.to_node} is {state}{trouble}"]
    for left in view.leftovers:
        out += [
            f"group {left.group}: replica {left.replica} on node {left.node} is no longer a member and will be deleted"
        ]
    return out


def _member(node: int, role: str) -> str:
    return str(node) if role == "voter" else f"{node} ({role})"


def _show(values: flags.Values) -> int:
    """Show one group. This queries every node, so it works even if the metadata group (group 0) has no leader."""
    from paramserver.admin import status
    from paramserver.admin.stopped_groups import stopped
    from paramserver.common.errors import Refusal

    group = values["GROUP"]
    try:
        answers = status.ask_cluster(values["servers"], timeout_s=min(2.0, values["timeout"]))
    except Refusal as refusal:
        raise CommandError(refusal.message, refusal.hint, code=codes.USAGE) from None
    holding = [(node, state) for node in status.reached(answers) if (state := node.group(group)) is not None]
    if not holding:
        reached = status.reached(answers)
        if not reached:
            raise unanswered(answers)
        known = ", ".join(str(number) for number in sorted({one.group for node in reached for one in node.groups}))
        raise CommandError(f"no node holds a replica of group {group}; known groups: {known}", code=codes.USAGE)
    if values["json"]:
        shown = [{"node": node.node, "address": node.address, **asdict(state)} for node, state in holding]
        halt = next((asdict(one) for one in stopped(answers) if one.group == group), None)
        print(json.dumps({"group": group, "replicas": shown, "stopped": halt}))
        return codes.OK
    print("\n".join([*lines(group, holding), *stops(answers, group)]))
    return codes.OK


def unanswered(answers: Sequence[Answer]) -> CommandError:
    """Return the error to raise when no node has responded."""
    from paramserver.admin import status
    from paramserver.common.conditions import Condition
    from paramserver.net import hosts, resolver

    silent = [one for one in answers if isinstance(one, status.UnreachableNode)]
    causes = "; ".join(f"{one.address}: {one.cause}" for one in silent)
    hint = "check that the servers are running and that the addresses in --servers are correct"
    if silent and all(hosts.dns_problem(one.address) for one in silent):
        hint = resolver.HINT
    if any(one.condition == Condition.STARTING for one in silent):
        hint = "wait until the servers have read their logs, and try again"
    if any(one.code == "UNAUTHENTICATED" for one in silent):
        hint = (
            "set PARAMSERVER_ACCESS_TOKEN to a token of this cluster; an admin can create one with paramserver token "
            "create"
        )
    return CommandError(f"no server responded: {causes}", hint, code=codes.UNREACHABLE)


def lines(group: int, holding: list[tuple[NodeReport, GroupReport]]) -> list[str]:
    """Format one group as text. If it has a leader, members and match indexes come from the newest leader."""
    node, best = max(holding, key=lambda pair: (pair[1].leads, pair[1].term, pair[1].configuration_index))
    led = f"node {node.node} (replica {best.replica})" if best.leads else "none reachable"
    out = [f"group {group}: leader {led}, term {best.term}"]
    kind = "joint (membership change in progress)" if best.joint else "active"
    out += [f"configuration at index {best.configuration_index}, {kind}; next replica id {best.next_replica}", ""]
    rows = [
        (str(one.replica), str(one.node), one.role, str(one.match_index) if best.leads else "?")
        for one in best.members
    ]  # fmt: skip
    out += listing(("replica", "node", "role", "match"), rows)
    head = ("node", "replica", "role", "term", "log", "commit", "applied", "flushed", "snapshot", "note")
    shown = [
        (str(at.node), str(state.replica), escape(state.role), str(state.term),
         f"{state.first_index}..{state.last_index}", str(state.commit_index), str(state.applied_index),
         str(state.flushed_index), str(state.snapshot_index), marks(state))
        for at, state in holding
    ]  # fmt: skip
    out += ["", *listing(head, sorted(shown, key=lambda row: int(row[0])))]
    out += [f"! node {at.node}: {escape(state.problem, SENTENCE_MAX)}" for at, state in holding if state.problem]
    return out


def stops(answers: Sequence[Answer], group: int | None = None) -> list[str]:
    """Return a line for each group that has stopped, explaining why it has no quorum and what to do.

    If `group` is given, only that group is reported.
    """
    from paramserver.admin.stopped_groups import stopped, unrecoverable

    return [f"! {_stop(one)}" for one in stopped(answers) if group in (None, one.group)] + [
        f"! group {one.group} has stopped: its replica on node {one.diverged} has diverged, and the other responding "
        f"replicas lack entries that it has already compacted. Start node {' or '.join(map(str, one.silent))}; if "
        "that data is lost, restore a backup (docs/operate/backup.md)"
        for one in unrecoverable(answers)
        if group in (None, one.group)
    ]


def _stop(one: Stopped) -> str:
    voters = f"{one.voters} {'outgoing ' if one.outgoing else ''}voter{'s' if one.voters > 1 else ''}"
    causes: list[str] = []
    for nodes, words in (
        (one.forgetful, "may have lost acknowledged entries"),
        (one.broken, "cannot run"),
        (one.silent, "did not respond"),
    ):
        if nodes:
            whose = f"{len(nodes)}" if causes else f"{len(nodes)} of its {voters}"
            causes.append(f"{whose} {words} (node{'s' if len(nodes) > 1 else ''} {', '.join(map(str, nodes))})")
    out = f"group {one.group} has stopped: {', '.join(causes)}; {one.needed} {'are' if one.needed > 1 else 'is'} needed"
    if one.silent:
        out += f". Start node{'s' if len(one.silent) > 1 else ''} {', '.join(map(str, one.silent))} first"
        if one.forgetful:
            out += ": a healthy majority resynchronizes the others automatically"
    if one.forgetful:
        out += (
            f". {'If they are lost, you' if one.silent else 'You'} can resume only by accepting the loss: stop a "
            "node that lost entries, then run paramserver wal accept-loss --data-dir ITS_DIRECTORY --group "
            f"{one.group} (docs/operate/disks.md)"
        )
    return out


def marks(state: GroupReport) -> str:
    """Return the warnings and unusual states of a replica, separated by commas."""
    found = []
    if state.problem:
        found.append("DAMAGED")
    if state.joint:
        found.append("joint")
    if state.transferee:
        found.append(f"transferring leadership to replica {state.transferee}")
    if state.forgetful:
        found.append("FORGETFUL")
    if state.distrusted:
        # A replica whose state is known to be wrong (`distrusted`) also has `storage_stalled` set, because the
        # consensus core treats both conditions alike. Report only the wrong state.
        found.append("STATE WRONG (being rebuilt)")
    elif state.storage_stalled:
        found.append("DISK STALLED")
    if state.removed:
        found.append("removed")
    if state.quiesced:
        found.append("quiescent")
    return ", ".join(found)


def _transfer(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    group, node = values["GROUP"], values["to"]

    def done(view: ClusterView) -> bool:
        found = view.group(group)
        return found is not None and found.leader_node == node

    return change(values, pb.ReshapeRequest(transfer=pb.TransferTo(group=group, to_node=node)), done)


def _move(values: flags.Values) -> int:
    from paramserver.admin.requests import RequestRejected
    from paramserver.v1 import paramserver_pb2 as pb

    group, source, target = values["GROUP"], values["from"], values["to"]

    def done(view: ClusterView) -> bool:
        found = view.group(group)
        if found is None or any((move.group, move.to_node) == (group, target) for move in view.moves):
            return False
        if target not in found.nodes():
            raise RequestRejected(
                f"the move of group {group} to node {target} was cancelled; node {source} keeps its replica"
            )
        return True

    request = pb.ReshapeRequest(move=pb.MoveReplica(group=group, from_node=source, to_node=target))
    return change(values, request, done)


def _check_move(values: flags.Values, problems: list[str]) -> None:
    if values["to"] is not None and values["to"] == values["from"]:
        problems.append(f"--from and --to are both {values['to']}")


def _cancel(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    group = values["GROUP"]
    request = pb.ReshapeRequest(cancel=pb.CancelMove(group=group))
    # A drain or a repair may start another move of the group at once.
    return change(values, request, lambda view: not any(one.group == group and one.cancelled for one in view.moves))


LIST = Verb(
    "List the Raft groups with their leader, term, member nodes, zones and pending moves.",
    f"example:\n  paramserver group list {SOME}\n",
    LOOKING,
    "group list",
    _list,
)
SHOW = Verb(
    "Show one Raft group: its members and their roles, and each replica's log position and warnings.",
    f"example:\n  paramserver group show 1 {SOME}\n",
    (GROUP, *LOOKING),
    "group show",
    _show,
)
TRANSFER = Verb(
    "Transfer a group's leadership to another node that holds one of its voters.",
    f"example:\n  paramserver group transfer 1 --to 2 {SOME}\n",
    (GROUP, Flag("--to", "the new leader's node number", node_number, metavar="N", required=True), *CHANGING),
    "group transfer",
    _transfer,
)
MOVE = Verb(
    "Move a group's replica to another node. The new replica catches up as a learner before it replaces the old one.",
    f"example:\n  paramserver group move 1 --from 3 --to 4 {SOME}\n",
    (
        GROUP,
        Flag("--from", "the source node", node_number, metavar="N", required=True),
        Flag("--to", "the destination node", node_number, metavar="N", required=True),
        *CHANGING,
    ),
    "group move",
    _move,
    _check_move,
)
CANCEL = Verb(
    "Cancel a replica move, unless the new replica is already a voter.",
    f"example:\n  paramserver group cancel 1 {SOME}\n",
    (GROUP, *CHANGING),
    "group cancel",
    _cancel,
)
