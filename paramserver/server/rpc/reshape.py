"""The `Members` and `Reshape` calls of the `Admin` service, which list and change nodes and replicas.

The leader of the metadata group (group 0) serves them. This module only converts between protobuf and the request types
of `catalogue.administration`. The catalogue plans and executes the changes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from paramserver.common.errors import invalid
from paramserver.server.calls.handlers import Context
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.placement import draining
from paramserver.server.catalogue.placement.administration import (
    AddNode,
    AdminRequest,
    CancelMove,
    DrainNode,
    MoveReplica,
    RemoveNode,
    ReplaceNode,
    TransferTo,
)
from paramserver.server.catalogue.placement.observations import ObservedGroup
from paramserver.server.catalogue.placement.planning import RebalanceProgress
from paramserver.server.catalogue.placement.rebalancing import Rebalance
from paramserver.server.catalogue.placement.records import NODES_MAX, Stage
from paramserver.server.catalogue.placement.replica_count import SetReplicas
from paramserver.server.catalogue.sessions import SessionProof
from paramserver.server.config import split_address
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import build, read

SECRET_BYTES = (16, 64)
ADDRESS_CHARACTERS_MAX = 255


class ReshapeService:
    def __init__(self, leader: CatalogueLeader, machine: CatalogueMachine) -> None:
        self._leader = leader
        self._machine = machine

    async def members(self, request: pb.MembersRequest, context: Context = None) -> pb.MembersDescription:
        await self._leader.confirmed()
        mover = self._leader.mover
        before = self._machine.placement
        survey = await self._leader.survey()
        placement = self._machine.placement.with_moves_of(before)
        return pb.MembersDescription(
            directory=placement.directory,
            nodes=[protos.from_node(node) for _, node in sorted(placement.nodes.items())],
            up=sorted(survey.up),
            groups=[_group(observed, survey.zones) for _, observed in sorted(survey.groups.items())],
            moves=[
                pb.MoveDescription(
                    move=move.move,
                    group=move.group,
                    replica=move.replica,
                    to_node=move.to_node,
                    old_replica=move.old,
                    from_node=move.from_node,
                    stage=move.stage.name.lower(),
                    cancelled=move.cancelled,
                    why=move.why,
                    trouble=mover.trouble_of(move),
                )
                for move in placement.moves.values()
            ]
            + [self._waiting(one) for one in draining.waiting_moves(placement, survey)],
            leftovers=[
                pb.LeftoverDescription(
                    group=one.group, replica=one.replica, node=one.node, trouble=mover.trouble_of(one)
                )
                for one in placement.leftovers
            ],
            behind=mover.behind(),
            founding=placement.facts.founding.id,
            replicas=placement.replicas or self._leader.first_replicas or placement.replica_count,
        )

    def _waiting(self, move: draining.WaitingMove) -> pb.MoveDescription:
        """Describe a move without a number or a target.

        Clients of 0.10.0 wait until no move of the node is listed, and know only the stages of recorded moves.
        """
        obstacle = self._leader.drain_obstacle(move.node) if move.has_leader else "the group has no leader"
        return pb.MoveDescription(
            group=move.group,
            from_node=move.node,
            stage=Stage.CREATE.name.lower(),
            why=f"drain node {move.node}",
            trouble=obstacle or "other moves come first",
        )

    async def reshape(self, request: pb.ReshapeRequest, context: Context = None) -> pb.ReshapeResponse:
        caller = SessionProof(request.session, request.sequence, b"")
        if not request.dry_run:
            if not SECRET_BYTES[0] <= len(request.secret) <= SECRET_BYTES[1]:
                raise invalid("secret", f"{SECRET_BYTES[0]} to {SECRET_BYTES[1]} bytes", f"{len(request.secret)} bytes")
            caller = SessionProof(request.session, request.sequence, hashlib.sha256(request.secret).digest())
        shaped = await self._leader.reshape(caller, admin_request_of(request), dry_run=request.dry_run)
        progress = shaped.actions.progress or RebalanceProgress()
        return build(
            pb.ReshapeResponse,
            progress,
            steps=shaped.actions.steps,
            arithmetic=shaped.actions.arithmetic,
            moves=shaped.moves,
        )


def admin_request_of(request: pb.ReshapeRequest) -> AdminRequest:
    """Convert the protobuf request. If it is invalid, raise a `Refusal` that names the field."""
    match request.WhichOneof("kind"):
        case "add":
            return AddNode(request.add.node, _address("add.address", request.add.address))
        case "remove":
            return RemoveNode(request.remove.node)
        case "replace":
            wanted = request.replace
            address = _address("replace.address", wanted.address) if wanted.address else ""
            if wanted.node == wanted.by and not address:
                raise invalid(
                    "replace.address", f"{wanted.by}=host:port of the server with the new data directory", "no address"
                )
            return ReplaceNode(wanted.node, wanted.by, address)
        case "drain":
            return read(DrainNode, request.drain)
        case "move":
            wanted_move = request.move
            if wanted_move.from_node == wanted_move.to_node:
                raise invalid("move.to_node", "a node other than from_node", wanted_move.to_node)
            return read(MoveReplica, wanted_move)
        case "cancel":
            return CancelMove(request.cancel.group)
        case "transfer":
            return read(TransferTo, request.transfer)
        case "rebalance":
            asked = request.rebalance
            if len(asked.drain) > NODES_MAX:
                raise invalid("rebalance.drain", f"at most {NODES_MAX} nodes", len(asked.drain))
            return read(Rebalance, asked)
        case "set_replicas":
            return read(SetReplicas, request.set_replicas)
        case _:
            kinds = "add, remove, replace, drain, move, cancel, transfer, rebalance, set_replicas"
            raise invalid("kind", f"one of {kinds}", "none of them")


def _address(field: str, text: str) -> str:
    if len(text) > ADDRESS_CHARACTERS_MAX or split_address(text) is None:
        raise invalid(field, "host:port with a port from 1 to 65535", text)
    return text


def _group(observed: ObservedGroup, zones: Mapping[int, str]) -> pb.GroupDescription:
    configuration = observed.configuration
    joint = bool(configuration.outgoing)

    def role(replica: int) -> pb.MemberRole.ValueType:
        if replica in configuration.learners:
            return pb.LEARNER
        if replica not in configuration.voters:
            return pb.OUTGOING
        return pb.INCOMING if joint and replica not in configuration.outgoing else pb.VOTER

    return pb.GroupDescription(
        group=observed.group,
        members=[
            pb.GroupMember(
                replica=replica,
                node=observed.node_of(replica),
                role=role(replica),
                match_index=observed.match.get(replica, 0),
                node_uuid=observed.uuid_of(replica),
                zone=zones.get(observed.node_of(replica), ""),
            )
            for replica in (*configuration.voters, *sorted(observed.members - set(configuration.voters)))
        ],
        leader_node=observed.leader_node,
        term=observed.term,
    )
