"""Converts the catalogue's records to and from protobuf messages, for commands, snapshots and responses.

Most records need only `build` and `read` from `wire/messages.py`. This module has the conversions that several modules
share, and those whose message has a different structure than the record.
"""

from __future__ import annotations

from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.interface import GroupId
from paramserver.server.catalogue.placement.facts import ClusterFacts
from paramserver.server.catalogue.placement.records import (
    GroupMembers,
    Placement,
)
from paramserver.server.catalogue.state import (
    AccessToken,
    Lease,
    ModelRecord,
    NodeRecord,
    NodeState,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import previous_release
from paramserver.wire.messages import build, read
from paramserver.wire.protos import shared_spec_proto, view_to_proto


def from_node(node: NodeRecord) -> pb.NodeDescription:
    return build(pb.NodeDescription, node)


def to_node(message: pb.NodeDescription) -> NodeRecord:
    """Convert a node's record. Raises `ValueError` for a state that this release does not know."""
    return read(NodeRecord, message, state=NodeState(message.state or NodeState.ACTIVE))


def from_members(group: GroupId, members: GroupMembers) -> pb.GroupMembers:
    configuration = encode_configuration(members.configuration)
    return pb.GroupMembers(group=group, index=members.index, configuration=configuration)


def to_members(message: pb.GroupMembers) -> tuple[GroupId, GroupMembers]:
    """Return the group and its members. Raises `ValueError` for an invalid configuration."""
    return message.group, GroupMembers(message.index, decode_configuration(message.configuration))


def from_directory(placement: Placement) -> pb.Directory:
    """Build the directory that every node receives, which lists the nodes, group members and access tokens."""
    return pb.Directory(
        version=placement.directory,
        nodes=[from_node(node) for node in placement.nodes.values()],
        groups=[from_members(group, members) for group, members in placement.groups.items()],
        tokens=[from_token(token) for token in placement.tokens.values()],
        facts=from_facts(placement.facts),
        replicas=placement.replicas,
        **previous_release.DIRECTORY,
    )


def from_facts(facts: ClusterFacts) -> pb.ClusterFacts | None:
    """Return None if nothing is recorded, so that the enclosing message equals that of earlier releases."""
    return build(pb.ClusterFacts, facts) if facts != ClusterFacts() else None


def from_token(token: AccessToken) -> pb.AccessToken:
    return build(pb.AccessToken, token)


def to_token(message: pb.AccessToken) -> AccessToken:
    """Convert a token. Raises `ValueError` for a role that this release does not know."""
    return read(AccessToken, message)


def from_lease(rank: int, lease: Lease) -> pb.RankState:
    return pb.RankState(rank=rank, lease_epoch=lease.epoch, held=lease.held, session=lease.session)


def from_model(model: ModelRecord) -> pb.ModelDescription:
    return pb.ModelDescription(
        model=model.model,
        generation=model.generation,
        spec=shared_spec_proto(model.spec),
        shards=[build(pb.Shard, shard) for shard in model.shards],
        placement_epoch=model.placement_epoch,
        view=view_to_proto(model.view),
        open=model.open,
        initialization_epoch=model.initialization.epoch,
        ranks=[from_lease(rank, lease) for rank, lease in enumerate(model.leases)],
        rates=[build(pb.RateRecord, one) for one in model.rates],
        published=[build(pb.PublishedVersion, one) for one in model.published],
        rollbacks=model.rollbacks,
        origin=model.origin,
    )
