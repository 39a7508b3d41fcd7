"""Defines the replicated records of nodes and replica moves, and applies the commands that change them.

The metadata group (group 0) stores these records, which describe where replicas should be. A Raft group's actual
members are decided only by its own log. The records hold each group's last known members, so that a node without a
replica can find the group.

Nodes, members and access tokens together form the *cluster directory*, which group 0's leader sends to every node. A
*data directory* is something else: the place on disk where a node stores its state.

Invariants:
- A replica id is assigned only once, and is higher than every id in the group's log.
- A data directory that was removed or replaced never rejoins the cluster.
- Each group has at most one move at a time, and a move's stage only advances.
- `Placement.directory` is the version of the cluster directory. It increases with every change of nodes, members,
  tokens or the number of replicas.

All values are immutable, and the functions are deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from enum import IntEnum
from typing import Annotated, TypeAlias

from paramserver.common.errors import Reason
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.server.catalogue.bootstrap import REPLICA_COUNTS, REPLICAS_MIN
from paramserver.server.catalogue.placement.facts import Absences, ClusterFacts
from paramserver.server.catalogue.sessions import CommandResult, refusal
from paramserver.server.catalogue.state import AccessToken, NodeRecord, NodeState
from paramserver.wire.messages import ProtoName

FIRST_REPLICA: ReplicaId = 1 << 16
"""The first id for replicas that are added later. An initial replica has its node's number, which is lower."""
NODES_MAX = 1024
MOVES_MAX = 1024
LEFTOVERS_MAX = 4096
"""The maximum number of removed replicas that await deletion. At the limit, the oldest `Leftover` record is dropped.
That is safe, because the replica has already learned of its removal from its group.
"""
WHY_CHARACTERS_MAX = 200
ADDRESS_CHARACTERS_MAX = 255
UUID_BYTES = 16
HEALING = "healing: "
"""The start of `why` in a move that no operator requested. It is stored, so it must never change."""


class Stage(IntEnum):
    """The progress of a move.

    The stage is only for display. The next step of a move is always derived from the group's own configuration.
    """

    CREATE = 1
    """The new replica is being created on its node."""
    LEARN = 2
    """The new replica is a learner, and is catching up."""
    SWAP = 3
    """The new replica has caught up, and replaces the old voter in one joint configuration change."""


@dataclass(frozen=True, slots=True)
class WantedMove:
    """A request to create a replica of `group` on `to_node`, and to remove the replica `old` unless that is 0.

    `replica_min` is the lowest replica id that the group's log has not used.
    """

    group: GroupId
    to_node: NodeId
    old: Annotated[ReplicaId, ProtoName("old_replica")] = 0
    from_node: NodeId = 0
    from_uuid: bytes = b""
    replica_min: ReplicaId = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Move:
    """A recorded move: a `WantedMove` with the new replica's id and the details of its node."""

    move: int
    group: GroupId
    replica: ReplicaId
    to_node: NodeId
    to_uuid: bytes
    to_address: str
    old: Annotated[ReplicaId, ProtoName("old_replica")]
    from_node: NodeId
    from_uuid: bytes
    stage: Stage = Stage.CREATE
    cancelled: bool = False
    why: str = ""

    @property
    def is_healing(self) -> bool:
        return self.why.startswith(HEALING)


@dataclass(frozen=True, slots=True)
class Leftover:
    """A replica that is no longer a member, and must be deleted from its node."""

    group: GroupId
    replica: ReplicaId
    node: NodeId
    node_uuid: bytes


@dataclass(frozen=True, slots=True)
class GroupMembers:
    """A group's last known committed configuration, with its index in the group's log."""

    index: int
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class Reshape:
    """An operator's change, as one atomic command.

    `nodes` holds new node records, `moves` the moves to start, and `cancel` the groups whose moves are cancelled.
    `replicas` is the new number of replicas per group, or 0 to keep it.
    """

    why: str
    nodes: tuple[NodeRecord, ...] = ()
    moves: tuple[WantedMove, ...] = ()
    cancel: tuple[GroupId, ...] = ()
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class MoveAdvanced:
    move: int
    stage: Stage


@dataclass(frozen=True, slots=True)
class MoveEnded:
    """Record the end of a move.

    If `done` is true, the new replica has replaced the old one. Otherwise, the move was abandoned and the new replica
    is not a member. `members` is the group's current configuration.
    """

    move: int
    group: GroupId
    members: GroupMembers
    done: bool


@dataclass(frozen=True, slots=True)
class GroupShrunk:
    """Record the members of a group that has dropped voters, which needs no move."""

    group: GroupId
    members: GroupMembers


@dataclass(frozen=True, slots=True)
class LeftoverDeleted:
    group: GroupId
    replica: ReplicaId


@dataclass(frozen=True, slots=True)
class NodeRemoved:
    """Remove a node after its drain has finished. The node's record must have `then_remove` set."""

    node: NodeId
    node_uuid: bytes


PlacementCommand: TypeAlias = (
    MoveAdvanced | MoveEnded | GroupShrunk | LeftoverDeleted | NodeRemoved | ClusterFacts | Absences
)
"""Idempotent commands that the leader proposes on its own behalf. `Reshape` comes from a client instead."""


@dataclass(frozen=True, slots=True)
class Placement:
    """All nodes, moves and known group members. A change creates a new `Placement`."""

    nodes: Mapping[NodeId, NodeRecord] = field(default_factory=dict)
    moves: Mapping[int, Move] = field(default_factory=dict)
    leftovers: tuple[Leftover, ...] = ()
    groups: Mapping[GroupId, GroupMembers] = field(default_factory=dict)
    """The groups whose members have changed since the cluster was created."""
    next_replica: Mapping[GroupId, ReplicaId] = field(default_factory=dict)
    next_move: int = 1
    directory: int = 1
    tokens: Mapping[str, AccessToken] = field(default_factory=dict)
    """The access tokens. They are stored here because they are sent to every node with the directory."""
    facts: ClusterFacts = field(default_factory=ClusterFacts)
    absences: Absences = field(default_factory=Absences)
    replicas: int = 0
    """The number of replicas per group that an operator has set, or 0 if none ever has."""

    @property
    def replica_count(self) -> int:
        """The number of voters that each group should have."""
        return self.replicas or REPLICAS_MIN

    def move_of(self, group: GroupId) -> Move | None:
        return next((move for move in self.moves.values() if move.group == group), None)

    def with_moves_of(self, earlier: Placement) -> Placement:
        """Add the moves that have ended since `earlier`, which a survey taken meanwhile may show as unfinished."""
        return replace(self, moves={**earlier.moves, **self.moves})


def register(placement: Placement, node: NodeRecord) -> Placement:
    """Add one of the cluster's initial nodes, unless it is already recorded."""
    if node.node in placement.nodes or len(placement.nodes) >= NODES_MAX:
        return placement
    return _changed(placement, nodes={**placement.nodes, node.node: node})


def reshape(placement: Placement, command: Reshape, groups: Iterable[GroupId]) -> tuple[Placement, CommandResult]:
    """Apply the command atomically. `CommandResult.value` is the number of the first move that it starts."""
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
    if command.replicas not in (0, placement.replicas):
        changed = replace(_changed(changed), replicas=command.replicas)
    shaped = replace(changed, moves=moves, next_replica=ids, next_move=number, leftovers=leftovers)
    return shaped, CommandResult(ok=True, value=first)


def advance(placement: Placement, command: PlacementCommand) -> tuple[Placement, CommandResult]:
    match command:
        case ClusterFacts():
            founding = placement.facts.founding if placement.facts.founding.id else command.founding
            return replace(placement, facts=replace(command, founding=founding)), CommandResult(ok=True)
        case Absences():
            return replace(placement, absences=command), CommandResult(ok=True)
        case MoveAdvanced(number, stage):
            move = placement.moves.get(number)
            if move is not None and stage > move.stage:
                moves = {**placement.moves, number: replace(move, stage=stage)}
                return replace(placement, moves=moves), CommandResult(ok=True)
        case MoveEnded():
            return _ended(placement, command), CommandResult(ok=True)
        case GroupShrunk(group, members):
            if (groups := _with_members(placement, group, members)) != placement.groups:
                return _changed(placement, groups=groups), CommandResult(ok=True)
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
    groups = _with_members(placement, command.group, command.members)
    return replace(_changed(placement, groups=groups), moves=moves, leftovers=leftovers)


def _with_members(placement: Placement, group: GroupId, members: GroupMembers) -> Mapping[GroupId, GroupMembers]:
    known = placement.groups.get(group)
    return {**placement.groups, group: members} if known is None or members.index > known.index else placement.groups


def _problem(placement: Placement, command: Reshape, groups: frozenset[GroupId]) -> CommandResult | None:
    if len(command.why) > WHY_CHARACTERS_MAX:
        return refusal(Reason.INVALID, f"why has {len(command.why)} characters, at most {WHY_CHARACTERS_MAX}")
    if command.replicas not in (0, *REPLICA_COUNTS):
        return refusal(Reason.INVALID, f"replicas is {command.replicas}; expected one of {REPLICA_COUNTS}")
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
    """Return whether the data directory with this uuid still belongs to the cluster."""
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
