"""Converts the catalogue's records to and from protobuf messages, for commands, snapshots and responses."""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.interface import GroupId
from paramserver.server.catalogue.placement.records import (
    GroupMembers,
    Leftover,
    Move,
    Placement,
    Reshape,
    Stage,
    WantedMove,
)
from paramserver.server.catalogue.state import (
    AccessToken,
    Lease,
    Member,
    ModelRecord,
    NodeRecord,
    NodeState,
    RoundRecord,
    ShardRecord,
    VersionRecord,
)
from paramserver.server.messages import fill, read
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs
from paramserver.wire.protos import shared_spec_proto, view_to_proto

_STATES = {
    NodeState.ACTIVE: pb.NODE_ACTIVE,
    NodeState.NO_LEADERS: pb.NODE_NO_LEADERS,
    NodeState.DRAINING: pb.NODE_DRAINING,
    NodeState.REMOVED: pb.NODE_REMOVED,
}


def from_node(node: NodeRecord) -> pb.NodeDescription:
    return pb.NodeDescription(
        node=node.node,
        address=node.address,
        node_uuid=node.node_uuid,
        state=_STATES[node.state],
        then_remove=node.then_remove,
    )


def to_node(message: pb.NodeDescription) -> NodeRecord:
    """Convert a node's record. Raises `ValueError` for a state that this release does not know."""
    state = NodeState(message.state) if message.state else NodeState.ACTIVE
    return NodeRecord(message.node, message.address, message.node_uuid, state, message.then_remove)


def from_members(group: GroupId, members: GroupMembers) -> pb.GroupMembers:
    configuration = encode_configuration(members.configuration)
    return pb.GroupMembers(group=group, index=members.index, configuration=configuration)


def to_members(message: pb.GroupMembers) -> tuple[GroupId, GroupMembers]:
    """Return the group and its members. Raises `ValueError` for an invalid configuration."""
    return message.group, GroupMembers(message.index, decode_configuration(message.configuration))


def from_reshape(reshape: Reshape) -> pb.ReshapeCommand:
    return pb.ReshapeCommand(
        why=reshape.why,
        nodes=[from_node(node) for node in reshape.nodes],
        moves=[
            pb.WantedMove(
                group=one.group,
                to_node=one.to_node,
                old_replica=one.old,
                from_node=one.from_node,
                from_uuid=one.from_uuid,
                replica_min=one.replica_min,
            )
            for one in reshape.moves
        ],
        cancel=reshape.cancel,
    )


def to_reshape(message: pb.ReshapeCommand) -> Reshape:
    return Reshape(
        why=message.why,
        nodes=tuple(to_node(node) for node in message.nodes),
        moves=tuple(
            WantedMove(one.group, one.to_node, one.old_replica, one.from_node, one.from_uuid, one.replica_min)
            for one in message.moves
        ),
        cancel=tuple(message.cancel),
    )


def from_move(move: Move) -> pb.MoveRecord:
    return pb.MoveRecord(
        move=move.move,
        group=move.group,
        replica=move.replica,
        to_node=move.to_node,
        to_uuid=move.to_uuid,
        to_address=move.to_address,
        old_replica=move.old,
        from_node=move.from_node,
        from_uuid=move.from_uuid,
        stage=move.stage,
        cancelled=move.cancelled,
        why=move.why,
    )


def to_move(message: pb.MoveRecord) -> Move:
    return Move(
        move=message.move,
        group=message.group,
        replica=message.replica,
        to_node=message.to_node,
        to_uuid=message.to_uuid,
        to_address=message.to_address,
        old=message.old_replica,
        from_node=message.from_node,
        from_uuid=message.from_uuid,
        stage=Stage(message.stage),
        cancelled=message.cancelled,
        why=message.why,
    )


def from_leftover(leftover: Leftover) -> pb.LeftoverRecord:
    return pb.LeftoverRecord(
        group=leftover.group, replica=leftover.replica, node=leftover.node, node_uuid=leftover.node_uuid
    )


def to_leftover(message: pb.LeftoverRecord) -> Leftover:
    return Leftover(message.group, message.replica, message.node, message.node_uuid)


def from_directory(placement: Placement) -> pb.Directory:
    """Build the directory that every node receives, which lists the nodes, group members and access tokens."""
    return pb.Directory(
        version=placement.directory,
        nodes=[from_node(node) for node in placement.nodes.values()],
        groups=[from_members(group, members) for group, members in placement.groups.items()],
        tokens=[from_token(token) for token in placement.tokens.values()],
        repeats=True,
    )


def from_token(token: AccessToken) -> pb.AccessToken:
    message = pb.AccessToken()
    fill(message, token)
    return message


def to_token(message: pb.AccessToken) -> AccessToken:
    """Convert a token. Raises `ValueError` for a role that this release does not know."""
    token: AccessToken = read(AccessToken, message)
    return token


def from_shard(shard: ShardRecord) -> pb.Shard:
    return pb.Shard(group=shard.group, first_block=shard.first_block, blocks=shard.blocks, stride=shard.stride)


def to_shards(messages: Iterable[pb.Shard]) -> tuple[ShardRecord, ...]:
    return tuple(ShardRecord(one.group, one.first_block, one.blocks, one.stride) for one in messages)


def from_lease(rank: int, lease: Lease) -> pb.RankState:
    return pb.RankState(rank=rank, lease_epoch=lease.epoch, held=lease.held, session=lease.session)


def to_leases(messages: Iterable[pb.RankState]) -> tuple[Lease, ...]:
    return tuple(Lease(one.lease_epoch, one.session, one.held) for one in messages)


def from_rates(rates: Iterable[tuple[int, float]]) -> list[pb.RateFrom]:
    return [pb.RateFrom(step=step, learning_rate=rate) for step, rate in rates]


def to_rates(messages: Iterable[pb.RateFrom]) -> tuple[tuple[int, float], ...]:
    return tuple((one.step, one.learning_rate) for one in messages)


def from_roster_member(member: Member) -> pb.RosterMember:
    return pb.RosterMember(
        rank=member.rank, lease_epoch=member.lease_epoch, weight=member.weight, size_bytes=member.size_bytes
    )


def to_roster(messages: Iterable[pb.RosterMember]) -> tuple[Member, ...]:
    return tuple(Member(one.rank, one.lease_epoch, one.weight, one.size_bytes) for one in messages)


def from_round(one: RoundRecord) -> pb.RoundRecord:
    return pb.RoundRecord(
        round=one.round,
        view=one.view,
        members=map(from_roster_member, one.members),
        late=one.late,
        before=from_blocks(one.before),
    )


def to_round(message: pb.RoundRecord) -> RoundRecord:
    members, before = to_roster(message.members), to_blocks(message.before)
    return RoundRecord(message.round, message.view, members, tuple(message.late), before)


def from_blocks(runs: Runs) -> list[pb.Blocks]:
    return [pb.Blocks(first=first, count=count) for first, count in runs]


def to_blocks(messages: Iterable[pb.Blocks]) -> Runs:
    return tuple((one.first, one.count) for one in messages)


def from_model(model: ModelRecord) -> pb.ModelDescription:
    return pb.ModelDescription(
        model=model.model,
        generation=model.generation,
        spec=shared_spec_proto(model.spec),
        shards=[from_shard(shard) for shard in model.shards],
        placement_epoch=model.placement_epoch,
        view=view_to_proto(model.view),
        open=model.open,
        initialization_epoch=model.initialization.epoch,
        ranks=[from_lease(rank, lease) for rank, lease in enumerate(model.leases)],
        rates=[
            pb.RateRecord(number=one.number, step=one.step, learning_rate=one.learning_rate, stage=int(one.stage))
            for one in model.rates
        ],
        published=map(from_published, model.published),
        rollbacks=model.rollbacks,
    )


def from_published(one: VersionRecord) -> pb.PublishedVersion:
    message = pb.PublishedVersion()
    fill(message, one)
    return message


def to_published(messages: Iterable[pb.PublishedVersion]) -> tuple[VersionRecord, ...]:
    return tuple(read(VersionRecord, one) for one in messages)
