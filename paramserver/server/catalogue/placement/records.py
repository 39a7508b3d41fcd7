"""The cluster's nodes, and the replicas that move between them, as group 0 records them: values, and the effect of each
command.

Owns the part of group 0's state that says where replicas should be. Who is a member, only the group's own log decides;
the members noted here are the last ones heard of, so that nodes without a replica know whom to ask. Invariants: a
replica id is given out once, and is above every id that the group's log has used; a folder that was removed or replaced
never becomes a member again; one move a group at a time; a stage only rises; `directory` rises with every change of
nodes, members or tokens. Deterministic, values immutable. Must not know: how a move is carried out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from enum import IntEnum
from typing import TypeAlias

from paramserver.common.errors import Reason
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import AccessToken, NodeRecord, NodeState

FIRST_REPLICA: ReplicaId = 1 << 16
"""Replicas of the bootstrap carry their node's number; ids given out later begin above all of these."""
NODES_MAX = 1024
MOVES_MAX = 1024
LEFTOVERS_MAX = 4096
"""Replicas that wait to be deleted; at the bound the oldest is forgotten: its group has told it that it is removed."""
WHY_CHARACTERS_MAX = 200
ADDRESS_CHARACTERS_MAX = 255
UUID_BYTES = 16


class Stage(IntEnum):
    """How far a move is. The group's own configuration decides the next step; this is for people, and saves looking
    twice."""

    CREATE = 1
    """The new replica is ordered at its node."""
    LEARN = 2
    """It is a learner, and catches up."""
    SWAP = 3
    """It has caught up: it becomes a voter and the old one leaves, in one joint change."""


@dataclass(frozen=True, slots=True)
class WantedMove:
    """`to_node` shall get a replica of `group`, and the replica `old` shall leave (0: none leaves). `replica_min`: the
    lowest id that the group's log has not used."""

    group: GroupId
    to_node: NodeId
    old: ReplicaId = 0
    from_node: NodeId = 0
    from_uuid: bytes = b""
    replica_min: ReplicaId = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """A `WantedMove` with the id of its new replica, and that replica's node."""

    move: int
    group: GroupId
    replica: ReplicaId
    to_node: NodeId
    to_uuid: bytes
    to_address: str
    old: ReplicaId
    from_node: NodeId
    from_uuid: bytes
    stage: Stage = Stage.CREATE
    cancelled: bool = False
    why: str = ""


@dataclass(frozen=True, slots=True)
class Leftover:
    """A replica that is no longer a member, and has to be deleted at its node."""

    group: GroupId
    replica: ReplicaId
    node: NodeId
    node_uuid: bytes


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """A group's last known committed configuration. `index`: of its entry in the group's log."""

    index: int
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class Reshape:
    """What an operator asked for, in one command: `nodes` with their new records, moves to begin, and groups whose move
    is cancelled."""

    why: str
    nodes: tuple[NodeRecord, ...] = ()
    moves: tuple[WantedMove, ...] = ()
    cancel: tuple[GroupId, ...] = ()


@dataclass(frozen=True, slots=True)
class MoveAdvanced:
    move: int
    stage: Stage


@dataclass(frozen=True, slots=True)
class MoveEnded:
    """`done`: the new replica votes and the old one has left; otherwise the new one has left. `members`: as the group's
    log has them now."""

    move: int
    group: GroupId
    members: GroupMembers
    done: bool


@dataclass(frozen=True, slots=True)
class LeftoverDeleted:
    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class NodeRemoved:
    """A node that should be removed after draining holds nothing any more."""

    node: NodeId
    node_uuid: bytes


PlacementCommand: TypeAlias = MoveAdvanced | MoveEnded | LeftoverDeleted | NodeRemoved
"""Proposed by group 0's leader itself, and idempotent. `Reshape` is a client's."""


@dataclass(frozen=True, slots=True)
class Placement:
    """All nodes, moves and known members. Replaced as a whole, never changed."""

    nodes: Mapping[NodeId, NodeRecord] = field(default_factory=dict)
    moves: Mapping[int, Move] = field(default_factory=dict)
    leftovers: tuple[Leftover, ...] = ()
    groups: Mapping[GroupId, GroupMembers] = field(default_factory=dict)
    """Groups whose members have changed since the bootstrap."""
    next_replica: Mapping[GroupId, ReplicaId] = field(default_factory=dict)
    next_move: int = 1
    directory: int = 1
    tokens: Mapping[str, AccessToken] = field(default_factory=dict)
    """Here, because every node is told of them as it is of the nodes."""

    def move_of(self, group: GroupId) -> Move | None:
        return next((move for move in self.moves.values() if move.group == group), None)


def register(placement: Placement, node: NodeRecord) -> Placement:
    """Add a node of the bootstrap, as group 0's leader knows it. A node that is recorded already stays as it is."""
    if node.node in placement.nodes or len(placement.nodes) >= NODES_MAX:
        return placement
    return _changed(placement, nodes={**placement.nodes, node.node: node})


def reshape(placement: Placement, command: Reshape, groups: Iterable[GroupId]) -> tuple[Placement, CommandResult]:
    """Carry out all of the command, or nothing. `CommandResult.value` is the lowest number of the moves begun."""
    problem = _problem(placement, command, frozenset(groups))
    if problem is not None:
        return placement, problem
    nodes = {**placement.nodes, **{node.node: node for node in command.nodes}}
    moves = {
        number: replace(move, cancelled=move.cancelled or move.group in command.cancel)
        for number, move in placement.moves.items()
    }
    ids = dict(placement.next_replica)
    first = number = placement.next_move
    for wanted in command.moves:
        replica = max(FIRST_REPLICA, ids.get(wanted.group, 0), wanted.replica_min)
        ids[wanted.group] = replica + 1
        target = nodes[wanted.to_node]
        moves[number] = Move(
            move=number,
            group=wanted.group,
            replica=replica,
            to_node=target.node,
            to_uuid=target.node_uuid,
            to_address=target.address,
            old=wanted.old,
            from_node=wanted.from_node,
            from_uuid=wanted.from_uuid,
            why=command.why,
        )
        number += 1
    leftovers = tuple(one for one in placement.leftovers if _folder_stands(nodes, one.node, one.node_uuid))
    changed = _changed(placement, nodes=nodes) if nodes != placement.nodes else placement
    shaped = replace(changed, moves=moves, next_replica=ids, next_move=number, leftovers=leftovers)
    return shaped, CommandResult(ok=True, value=first)


def advance(placement: Placement, command: PlacementCommand) -> tuple[Placement, CommandResult]:
    match command:
        case MoveAdvanced(number, stage):
            move = placement.moves.get(number)
            if move is not None and stage > move.stage:
                moves = {**placement.moves, number: replace(move, stage=stage)}
                return replace(placement, moves=moves), CommandResult(ok=True)
        case MoveEnded():
            return _ended(placement, command), CommandResult(ok=True)
        case LeftoverDeleted(group, replica):
            left = tuple(one for one in placement.leftovers if (one.group, one.replica) != (group, replica))
            return replace(placement, leftovers=left), CommandResult(ok=True)
        case NodeRemoved(number, uuid):
            node = placement.nodes.get(number)
            if node is None or node.node_uuid != uuid or not node.then_remove or node.state is not NodeState.DRAINING:
                return placement, refusal(Reason.STALE_EPOCH, f"node {number} is not to be removed now")
            if busy := _moves_at(placement, number):
                return placement, refusal(Reason.CONFLICT, busy)
            removed = replace(node, state=NodeState.REMOVED, then_remove=False)
            nodes = {**placement.nodes, number: removed}
            leftovers = tuple(one for one in placement.leftovers if one.node != number)
            return replace(_changed(placement, nodes=nodes), leftovers=leftovers), CommandResult(ok=True)
    return placement, CommandResult(ok=True)


def _ended(placement: Placement, command: MoveEnded) -> Placement:
    move = placement.moves.get(command.move)
    if move is None or move.group != command.group:
        return placement
    moves = {number: one for number, one in placement.moves.items() if number != command.move}
    out = (
        Leftover(move.group, move.old, move.from_node, move.from_uuid)
        if command.done
        else Leftover(move.group, move.replica, move.to_node, move.to_uuid)
    )
    leftovers = placement.leftovers
    if out.replica and _folder_stands(placement.nodes, out.node, out.node_uuid):
        leftovers = (*leftovers, out)[-LEFTOVERS_MAX:]
    groups = placement.groups
    known = groups.get(command.group)
    if known is None or command.members.index > known.index:
        groups = {**groups, command.group: command.members}
    return replace(_changed(placement, groups=groups), moves=moves, leftovers=leftovers)


def _problem(placement: Placement, command: Reshape, groups: frozenset[GroupId]) -> CommandResult | None:
    if len(command.why) > WHY_CHARACTERS_MAX:
        return refusal(Reason.INVALID, f"why has {len(command.why)} characters, at most {WHY_CHARACTERS_MAX}")
    nodes = dict(placement.nodes)
    for node in command.nodes:
        if problem := _node_problem(placement, nodes, node):
            return problem
        nodes[node.node] = node
    if len(nodes) > NODES_MAX:
        return refusal(Reason.TOO_LARGE, f"the cluster would have {len(nodes)} nodes, at most {NODES_MAX}")
    for group in command.cancel:
        if placement.move_of(group) is None:
            return refusal(Reason.NOT_FOUND, f"no replica of group {group} is being moved")
    if len(placement.moves) + len(command.moves) > MOVES_MAX:
        return refusal(Reason.TOO_LARGE, f"{MOVES_MAX} replicas are being moved, the bound")
    moving = {move.group: move for move in placement.moves.values()}
    seen: set[GroupId] = set()
    for wanted in command.moves:
        if wanted.group not in groups:
            return refusal(Reason.NOT_FOUND, f"no group has the number {wanted.group}")
        if wanted.group in moving or wanted.group in seen:
            message = f"a replica of group {wanted.group} is being moved already"
            if wanted.group in moving:
                message += f", to node {moving[wanted.group].to_node}: wait for it, or cancel it"
            return refusal(Reason.CONFLICT, message)
        seen.add(wanted.group)
        target = nodes.get(wanted.to_node)
        if target is None:
            return refusal(Reason.NOT_FOUND, f"no node has the number {wanted.to_node}")
        if target.state in (NodeState.DRAINING, NodeState.REMOVED):
            return refusal(Reason.CONFLICT, f"node {target.node} is {target.state.name.lower()} and gets no replica")
    return None


def _node_problem(placement: Placement, nodes: Mapping[NodeId, NodeRecord], node: NodeRecord) -> CommandResult | None:
    if not 0 < node.node < FIRST_REPLICA or len(node.node_uuid) != UUID_BYTES:
        return refusal(Reason.INVALID, f"node {node.node} with a uuid of {len(node.node_uuid)} bytes")
    if not node.address or len(node.address) > ADDRESS_CHARACTERS_MAX:
        return refusal(Reason.INVALID, f"node {node.node} has no address, or one that is too long")
    for other in nodes.values():
        if other.state is NodeState.REMOVED or other.node == node.node or node.state is NodeState.REMOVED:
            continue
        if other.address == node.address:
            return refusal(Reason.CONFLICT, f"node {other.node} has the address {node.address}")
        if other.node_uuid == node.node_uuid:
            return refusal(Reason.CONFLICT, f"node {other.node} has that data folder")
    known = placement.nodes.get(node.node)
    if known is not None and node.state is NodeState.REMOVED and (busy := _moves_at(placement, node.node)):
        return refusal(Reason.CONFLICT, busy)
    if known is None or known.state is not NodeState.REMOVED or known == node:
        return None
    if known.node_uuid == node.node_uuid:
        return refusal(
            Reason.CONFLICT, f"node {node.node} was removed; it may come back with an empty data folder only"
        )
    return None


def _moves_at(placement: Placement, node: NodeId) -> str:
    for move in placement.moves.values():
        if node in (move.to_node, move.from_node):
            return f"a replica of group {move.group} is being moved from node {move.from_node} to node {move.to_node}"
    return ""


def _folder_stands(nodes: Mapping[NodeId, NodeRecord], node: NodeId, uuid: bytes) -> bool:
    """Whether that data folder still belongs to the cluster."""
    known = nodes.get(node)
    return known is not None and known.node_uuid == uuid and known.state is not NodeState.REMOVED


def _changed(
    placement: Placement,
    *,
    nodes: Mapping[NodeId, NodeRecord] | None = None,
    groups: Mapping[GroupId, GroupMembers] | None = None,
) -> Placement:
    return replace(
        placement,
        nodes=placement.nodes if nodes is None else nodes,
        groups=placement.groups if groups is None else groups,
        directory=placement.directory + 1,
    )
