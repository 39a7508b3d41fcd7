"""Implements `paramserver node list|add|remove|replace|drain`.

This module defines the flags and decides when each change is complete. `changes` sends the requests and waits for them.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from paramserver.cli import changes, codes, flags
from paramserver.cli.changes import (
    CHANGING,
    LOOKING,
    Verb,
    change,
    fetch_view,
    node_at,
    node_number,
    node_numbers,
    node_or_new,
)
from paramserver.cli.cluster.rebalance import in_rounds
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape, listing

if TYPE_CHECKING:
    from paramserver.admin.requests import ClusterView, NodeView, RequestRejected

SOME = "--servers 127.0.0.1:7101"


def _list(values: flags.Values) -> int:
    view = fetch_view(values)
    if values["json"]:
        print(json.dumps({"directory": view.directory, "nodes": [asdict(node) for node in view.nodes],
                          "moves": [asdict(move) for move in view.moves]}))  # fmt: skip
        return codes.OK
    wiped = _wiped(view)
    rows = [
        (str(node.node), escape(node.address), "WIPED" if node.node in wiped else answers(node), escape(node.state),
         str(node.replicas), str(node.leads), escape(node.node_uuid)[:12],
         "" if node.knows_directory else "not notified yet")
        for node in view.nodes
    ]  # fmt: skip
    print("\n".join(listing(("node", "address", "reachable", "state", "replicas", "leads", "directory", "note"), rows)))
    return codes.OK


def _wiped(view: ClusterView) -> set[int]:
    """Return the nodes that count as down, although a server with a new data directory waits at their address."""
    from paramserver.admin import status

    down = {node.node: node.address for node in view.nodes if not node.up and node.state != "removed"}
    found = zip(down, status.ask_all(list(down.values())), strict=True)
    return {n for n, one in found if isinstance(one, status.NodeReport) and (one.node, one.state) == (n, "waiting")}


def answers(node: NodeView) -> str:
    """Return the text for the "reachable" column. A removed node is not expected to respond, so it is not "DOWN"."""
    return "up" if node.up else "-" if node.state == "removed" else "DOWN"


def _add(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    node, address = values["NODE"]

    def done(view: ClusterView) -> bool:
        added = view.node(node)
        told = all(one.knows_directory for one in view.nodes if one.up)
        return added is not None and added.up and told

    return change(values, pb.ReshapeRequest(add=pb.AddNode(node=node, address=address)), done)


def _remove(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    nodes = values["NODE"]

    def done(view: ClusterView) -> bool:
        removed = {one.node for one in view.nodes if one.state == "removed"}
        return removed.issuperset(nodes) and all(one.knows_directory for one in view.nodes if one.up)

    return change(values, [pb.ReshapeRequest(remove=pb.RemoveNode(node=node)) for node in nodes], done)


def _replace(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    old, (new, address) = values["OLD"], values["NEW"]
    wanted = pb.ReplaceNode(node=old, by=new, address=address)

    def done(view: ClusterView) -> bool:
        if old != new and any(move.from_node == old and move.to_node != new for move in view.moves):
            raise _cancelled(f"the remaining replicas of node {old} move to any node with room")
        if any(move.from_node in (old, new) for move in view.moves):
            return False
        gone = view.node(old)
        if old != new and not (_is_empty(view, old) and gone is not None and gone.state == "removed"):
            return False
        # A group lists a voter even if its data directory is lost. Only a new plan shows whether replicas are missing.
        remaining = changes.admin_of(values).change(pb.ReshapeRequest(replace=wanted), dry_run=True)
        if any(step.startswith("group ") for step in remaining.steps):
            raise _cancelled(f"node {new} lacks some of its replicas")
        return True

    return change(values, pb.ReshapeRequest(replace=wanted), done)


def _is_empty(view: ClusterView, node: int) -> bool:
    """Return whether the node holds no replica. Raises `RequestRejected` if it keeps a voter that no move removes."""
    if any(move.from_node == node for move in view.moves):
        return False
    held = [group for group in view.groups if node in group.nodes()]
    for group in held:
        # Without a leader, the members may be out of date.
        if group.leader_node and any(one.node == node and one.role == "voter" for one in group.members):
            raise _cancelled(f"node {node} still holds its replica of group {group.group}")
    return not held


def _cancelled(consequence: str) -> RequestRejected:
    from paramserver.admin.requests import RequestRejected

    return RequestRejected(
        f"a move was cancelled, so {consequence}",
        "check with paramserver status that the target is running and has room, then repeat the command",
    )


def _check_replace(values: flags.Values, problems: list[str]) -> None:
    new = values["NEW"]
    if new is not None and new[0] == values["OLD"] and not new[1]:
        problems.append(
            f"NEW '{new[0]}': to reuse a node number, give the address of the restarted server: {new[0]}=host:port"
        )


def _drain(values: flags.Values) -> int:
    from paramserver.v1 import paramserver_pb2 as pb

    nodes = values["NODE"] or (_node_of(values),)
    leaders_only, undo = values["leaders_only"], values["undo"]
    if len(nodes) > 1 and not leaders_only and not undo:
        return in_rounds(values, pb.Rebalance(drain=nodes, drain_only=True))

    def done(view: ClusterView) -> bool:
        if undo:
            return not any(move.cancelled for move in view.moves)
        if leaders_only:
            return not any(group.leader_node in nodes for group in view.groups)
        return _is_drained(view, nodes[0])

    drains = [pb.DrainNode(node=node, leaders_only=leaders_only, undo=undo) for node in nodes]
    return change(values, [pb.ReshapeRequest(drain=one) for one in drains], done)


def _is_drained(view: ClusterView, node: int) -> bool:
    """Return whether the node is empty. Raises `RequestRejected` if its drain has ended without that result."""
    from paramserver.admin.requests import RequestRejected

    is_moving = any(node in (move.from_node, move.to_node) for move in view.moves)
    if not is_moving and not any(node in group.nodes() for group in view.groups):
        return True
    if (record := view.node(node)) is not None and record.state not in ("draining", "removed"):
        raise RequestRejected(f"the drain of node {node} was undone", "repeat the command to drain it again")
    return False


def _node_of(values: flags.Values) -> int:
    """Return the node that has `--data-dir`. A directory's own number may belong to another server or cluster."""
    from paramserver.consensus.storage.errors import StorageError
    from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem
    from paramserver.consensus.storage.identity import read_identity

    try:
        identity = read_identity(ReadOnlyFileSystem(), values["data_dir"])
    except StorageError as error:
        hint = "pass the --data-dir of a server that has joined the cluster"
        raise codes.CommandError(f"--data-dir: {error}", hint, code=codes.USAGE) from None
    if identity.get("outdated"):
        raise codes.CommandError("--data-dir is an outdated copy", "this machine needs no drain", code=codes.REFUSED)
    record = changes.fetch_view(values).node(identity["node"])
    if record is None or record.node_uuid != identity["uuid"]:
        raise codes.CommandError(
            f"the cluster at --servers has no node with the data directory {identity['uuid']}",
            "check that --servers leads to this machine's cluster, and that the cluster has not replaced this server",
            code=codes.REFUSED,
        )
    return record.node


def _check_drain(values: flags.Values, problems: list[str]) -> None:
    if values["NODE"] and values["data_dir"]:
        problems.append("NODE and --data-dir: choose one")
    if values["leaders_only"] and values["undo"]:
        problems.append("--leaders-only and --undo: choose one")
    if values["no_wait"] and len(values["NODE"] or ()) > 1 and not values["leaders_only"] and not values["undo"]:
        problems.append("--no-wait needs a single node: run the command once for each node")


LIST = Verb(
    "List the nodes with their address, reachability, state, replicas and the groups that they lead.",
    f"example:\n  paramserver node list {SOME}\n",
    LOOKING,
    "node list",
    _list,
)
ADD = Verb(
    "Admit a server that was started with --join. It holds no data until paramserver rebalance moves replicas to it.\n"
    "If the server does not respond yet, the command waits for a minute, or for --timeout if you pass it.",
    f"example:\n  paramserver node add 4=127.0.0.1:7104 {SOME}\n",
    (
        Flag("NODE", "the node's number and address: 4=host:port", node_at, metavar="N=HOST:PORT", required=True),
        *CHANGING,
    ),
    "node add",
    _add,
)
REMOVE = Verb(
    "Remove nodes permanently. Drain or replace them first: a node that holds replicas cannot be removed.",
    f"example:\n  paramserver node remove 3 {SOME}\n",
    (
        Flag("NODE", "node numbers, such as 3 or 4 5 6 or 4-6", node_numbers, metavar="N", required=True, repeats=True),
        *CHANGING,
    ),
    "node remove",
    _remove,
)
REPLACE = Verb(
    "Move all replicas of a node, dead or alive, to another node, and remove the old node. To reuse the number for a "
    "server with an empty data directory, give it twice.",
    f"examples:\n  paramserver node replace 3 4 {SOME}\n  paramserver node replace 3 3=127.0.0.1:7103 {SOME}\n",
    (
        Flag("OLD", "the node to replace", node_number, metavar="OLD", required=True),
        Flag("NEW", "the replacement: 4, or 4=host:port for a server that is waiting to be admitted",
             node_or_new, metavar="NEW",
             required=True),
        *CHANGING,
    ),
    "node replace",
    _replace,
    _check_replace,
)  # fmt: skip


class _Drain(Verb):
    @staticmethod
    def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
        """Require NODE unless --data-dir names the node."""
        return tuple(flag._replace(required=parsed.data_dir is None) if flag.name == "NODE" else flag for flag in known)


DRAIN = _Drain(
    "Move the leaderships and replicas of nodes to other nodes. The nodes stay empty until --undo.\n"
    "Any number of drains can run at once, and the cluster finishes them even if the command exits.",
    f"examples:\n  paramserver node drain 3 {SOME} --dry-run\n  paramserver node drain 3 {SOME} --leaders-only\n"
    f"  paramserver node drain 4 5 6 {SOME}\n  paramserver node drain --data-dir /var/lib/paramserver/data {SOME}\n",
    (
        Flag("NODE", "node numbers, such as 3 or 4 5 6 or 4-6", node_numbers, metavar="N", repeats=True),
        Flag(
            "--data-dir",
            "drain the node that has this data directory, as in its machine's shutdown script",
            flags.path,
            metavar="DIR",
        ),
        Flag("--leaders-only", "begin maintenance: move only leaderships; healing skips the node until --undo"),
        Flag("--undo", "let the node hold replicas and lead again, and cancel pending moves"),
        *CHANGING,
    ),
    "node drain",
    _drain,
    _check_drain,
)
