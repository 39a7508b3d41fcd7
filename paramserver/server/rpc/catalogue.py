"""The `Catalogue` service, through which clients manage sessions, models, ranks and checkpoints.

The catalogue is the cluster's metadata, which the metadata group (group 0) stores. The handlers validate each request,
check the caller's access token, and pass the request to that group's `CatalogueLeader`. They run on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import grpc
from google.protobuf.message import Message

from paramserver.common import checksum
from paramserver.common.errors import Reason, Refusal, invalid, refuse_problems
from paramserver.common.names import NAME_CHARACTERS_MAX, name_problems
from paramserver.consensus.core.interface import NodeId
from paramserver.model.ownership import is_established, needs_record, relatives
from paramserver.model.replacement import Replacement
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.versions import SEPARATOR
from paramserver.server.calls.handlers import Context, MethodHandlers, Unary
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.commands import PublishVersion, RollBack
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.models.replacing import is_unused
from paramserver.server.catalogue.ranks.leases import PIN_LIFE_MS
from paramserver.server.catalogue.sessions import SessionProof
from paramserver.server.catalogue.state import Member, ModelRecord, NodeRecord, TokenRole
from paramserver.server.features import OWNERS
from paramserver.server.observe.job_board import JobBoard
from paramserver.server.peers.groups import Groups
from paramserver.server.rpc.stream_capacity import StreamCapacity
from paramserver.server.security.tokens import CALLER, audit, check_model, forbidden, limited, matches
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import build, read
from paramserver.wire.methods import Method
from paramserver.wire.protos import check_spec_size, enum_value, valid_spec_from_proto, view_to_proto

SECRET_BYTES = (16, 64)
"""The minimum and maximum length of a client's session secret."""
SPEC_BYTES_LARGE = 32 << 10
"""A model spec above this size is parsed on a thread. Thousands of tensors take tens of milliseconds to parse, which
would delay votes and heartbeats on the event loop.
"""
WITHIN = ("publish", "roll_back")
"""Most requests have a top-level `model` field with the model's id. The others have the id in a nested message, under
one of these field names.
"""
LISTED_MAX = 100
"""The most models in one `ListModels` response."""
CLIENT_BYTES = 16
DIGEST_BYTES = 32


class CatalogueService:
    """Serves the `Catalogue` calls.

    `members` returns the nodes and data directory ids that this node knows locally. It is empty until the node has
    joined the cluster.
    """

    def __init__(
        self,
        *,
        leader: CatalogueLeader,
        machine: CatalogueMachine | None,
        groups: Groups,
        cluster: bytes,
        capacity: StreamCapacity,
        jobs: JobBoard | None = None,
        zone: str = "",
        members: Callable[[], Mapping[NodeId, NodeRecord]] = dict,
        founding: Callable[[], bytes] = bytes,
        name: str = "",
        token_digest: str = "",
    ) -> None:
        self._name = name
        self._token_digest = token_digest
        self._leader = leader
        self._machine = machine
        self._groups = groups
        self._cluster = cluster
        self._zone = zone
        self._members = members
        self._founding = founding
        self._capacity = capacity
        self._jobs = jobs

    def handlers(self, calls: MethodHandlers, always: MethodHandlers) -> tuple[grpc.GenericRpcHandler, ...]:
        """`always` serves the calls that reveal no model, and that a closed cluster therefore accepts."""
        without_models = {Method.DESCRIBE_CLUSTER: self._describe_cluster, Method.OPEN_SESSION: self._open_session}
        methods = {
            Method.CREATE_MODEL: self._scoped(self._create_model),
            Method.DESCRIBE_MODEL: self._describe_model,
            Method.CLAIM_INITIALIZATION: self._scoped(self._claim_initialization),
            Method.OPEN_MODEL: self._scoped(self._open_model),
            Method.CLAIM_RANK: self._scoped(self._claim_rank),
            Method.RENEW_LEASE: self._scoped(self._renew_lease),
            Method.PIN_MODEL: self._scoped(self._pin_model),
            Method.RELEASE_PIN: self._scoped(self._release_pin),
            Method.DELETE_MODEL: self._scoped(self._delete_model),
            Method.LOAD_MODEL: self._scoped(self._load_model),
            Method.LIST_MODELS: self._list_models,
            Method.PUBLISH: self._scoped(self._publish),
            Method.ROLL_BACK: self._scoped(self._roll_back),
            Method.SET_LEARNING_RATE: self._scoped(self._set_learning_rate),
            Method.READY: self._scoped(self._ready),
            Method.LIST_ROUNDS: self._scoped(self._list_rounds),
            Method.RELEASE_RANK: self._scoped(self._release_rank),
        }
        return always.service(without_models), calls.service(methods)

    def _scoped(self, serve: Unary[Any]) -> Unary[Any]:
        """Wrap a handler with an access check. If the caller's token is restricted to certain models, the wrapper
        rejects requests for other models.
        """

        async def call(request: Any, context: Context) -> Message:
            if limited():
                await self._check_scope(request)
            return await serve(request, context)

        return call

    async def _check_scope(self, request: Any) -> None:
        """Raise `Refusal` unless the caller's token covers every model that the request names."""
        asked = await self._asked_spec(request.spec) if hasattr(request, "spec") else None
        name = getattr(request, "name", "") if asked is None else asked.name
        self._leader.require_leadership()
        if name:
            found = self._named(name)
            check_model(name, asked if found is None else found.spec, self._is_established)
        else:
            of = next((getattr(request, part) for part in WITHIN if hasattr(request, part)), request)
            spec = self._leader.describe(model=of.model).spec
            check_model(spec.name, spec, self._is_established)

    async def _asked_spec(self, message: pb.ModelSpec) -> ModelSpec:
        """Return the spec of a model to create or load, with the ownership that the request itself shows.

        An older client or checkpoint has no record. A successor then keeps that of the existing model. A new model is
        internal if the caller's token can cover it in no other way.
        """
        spec, caller = await _spec(message), CALLER.get()
        if spec.internal is not None or not needs_record(spec):
            return spec
        if (found := self._named(spec.name)) is not None:
            return replace(spec, internal=found.spec.internal)
        if caller is not None and caller.models and not matches(caller.models, spec.name):
            return replace(spec, internal=True)
        return spec

    def _is_established(self, spec: ModelSpec) -> bool:
        """Return whether a model without an ownership record is internal, as `UnrecordedOwners` does on other nodes."""
        stored = {name: found.spec for name in relatives(spec) if (found := self._named(name)) is not None}
        return bool(self._leader.lacking(OWNERS)) or is_established(spec, stored)

    def _check_not_internal(self, spec: ModelSpec) -> None:
        """Reject a job's own model if another name owns the existing one, because that name's tokens could use it."""
        found = self._named(spec.name) if spec.internal is False else None
        if found is not None and found.spec.internal and self._machine is not None and self._machine.placement.tokens:
            raise Refusal(
                Reason.CONFLICT,
                f"model {spec.name!r} exists as an internal model of {spec.name.rpartition('.')[0]!r}",
                field="name",
                hint="choose another name; to read the existing model, open it without a spec",
            )

    def _check_may_delete(self, request: pb.DeleteModelRequest) -> None:
        """Raise `Refusal` if the caller may not delete the model.

        Without the admin role, a caller may delete only a model that has no values yet:
        - a model that the caller is still loading,
        - a model for which the caller holds the right to send initial values (the initialization lease), or
        - a published model without versions.
        """
        caller = CALLER.get()
        if caller is None or caller.role is TokenRole.ADMIN:
            return
        if request.model and not request.force:
            if request.loading:  # The state machine checks that this session is loading the model.
                return
            found = self._leader.describe(model=request.model)
            if not found.open and found.initialization.session == request.session:
                return
            if request.unpublished and found.spec.mode is Mode.PUBLISHED and SEPARATOR not in found.spec.name:
                return
        raise forbidden(f"{caller.name} may not call DeleteModel, which requires the admin role")

    def _allowed_replacement(self, number: int, name: str, model: int = 0) -> Replacement:
        """Return what the caller's load of `model` may replace. Raise `Refusal` if that needs the right to delete."""
        asked, caller = enum_value(Replacement, "replacement", number), CALLER.get()
        self._leader.require_leadership()
        if caller is None or not asked.deletes:
            return asked
        before = self._named(name)
        is_at_stake = before is not None and before.model != model and not is_unused(before)
        if caller.role is TokenRole.ADMIN:
            if is_at_stake:
                audit.info("%s asks to replace model %r", caller.name, name)
            return asked
        if is_at_stake:
            raise forbidden(
                f"{caller.name} may not replace model {name!r}, because deleting it requires the admin role",
                "use an admin token, or load it under another name",
            )
        return Replacement.UNUSED

    def _named(self, name: str) -> ModelRecord | None:
        return None if self._machine is None else self._machine.named(self._machine.known_as(name))

    async def _describe_cluster(self, _: pb.DescribeClusterRequest, context: Context) -> pb.ClusterDescription:
        """Describe the cluster from this node's local knowledge. Any node can serve this call."""
        registered = {**self._members(), **self._groups.nodes}
        # This node has two lists of nodes: one in its own replica of group 0, and one that group 0's leader sent (the
        # directory). After a restart, the replica's list is older until the replica has replayed its log. Use the
        # replica's list only if it is at least as new as the directory.
        if self._machine is not None and self._machine.placement.directory >= self._groups.directory:
            registered.update(self._machine.nodes)
        nodes = [
            self._groups.with_current_address(registered.get(node, NodeRecord(node, address, b"")))
            for node, address in sorted(self._groups.addresses.items())
        ]
        groups = []
        for group in sorted(self._groups.layout):
            leader, term = self._groups.leader(group)
            members = [pb.GroupMember(replica=replica, node=node) for replica, node in self._groups.places(group)]
            groups.append(pb.GroupDescription(group=group, members=members, leader_node=leader, term=term))
        return pb.ClusterDescription(
            cluster=self._cluster,
            node=self._groups.node,
            nodes=[protos.from_node(node) for node in nodes],
            groups=groups,
            directory=self._groups.directory,
            zone=self._zone,
            founding=self._founding(),
            name=self._name,
            token_digest=self._token_digest,
        )

    async def _open_session(self, request: pb.OpenSessionRequest, context: Context) -> pb.OpenSessionResponse:
        _length("client", request.client, CLIENT_BYTES, CLIENT_BYTES)
        _length("secret_digest", request.secret_digest, DIGEST_BYTES, DIGEST_BYTES)
        if request.name:
            refuse_problems(name_problems("name", request.name))
        session = await self._leader.open_session(request.client, request.secret_digest, request.name)
        return pb.OpenSessionResponse(session=session)

    async def _create_model(self, request: pb.CreateModelRequest, context: Context) -> pb.ModelDescription:
        caller = _caller(request.session, request.sequence, request.secret)
        _check_client(request)
        spec = await self._asked_spec(request.spec)
        self._check_streams(spec)
        self._check_not_internal(spec)
        return protos.from_model(await self._leader.lifecycle.create_model(caller, spec))

    def _check_streams(self, spec: ModelSpec) -> None:
        """Reject a new model whose ranks need more push streams than the servers allow.

        An existing model is exempt, so that it can still be opened and read. For such a model, the stream limit is
        checked when a worker claims a rank.
        """
        self._leader.require_leadership()
        if self._machine is not None and self._machine.named(self._machine.known_as(spec.name)) is None:
            self._capacity.keep_only(self._machine.models.__contains__)
            self._capacity.check_new(spec, [group for group in self._groups.layout if group])

    async def _load_model(self, request: pb.LoadModelRequest, context: Context) -> pb.LoadModelResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        _check_client(request)
        loaded, spec = read(CheckpointOrigin, request), await self._asked_spec(request.spec)
        model = await self._leader.lifecycle.load_model(
            caller,
            spec,
            loaded,
            changes=request.changes,
            parts=request.parts,
            replacement=self._allowed_replacement(request.replacement, spec.name),
        )
        return pb.LoadModelResponse(
            model=protos.from_model(model), epoch=model.initialization.epoch, lease_ms=self._leader.lease_ms
        )

    async def _delete_model(self, request: pb.DeleteModelRequest, context: Context) -> pb.DeleteModelResponse:
        self._check_may_delete(request)
        caller = _caller(request.session, request.sequence, request.secret)
        await self._leader.lifecycle.delete_model(
            caller,
            request.model,
            request.generation,
            force=request.force,
            loading=request.loading,
            unpublished=request.unpublished,
        )
        return pb.DeleteModelResponse()

    async def _describe_model(self, request: pb.DescribeModelRequest, context: Context) -> pb.ModelDescription:
        if not request.name and not request.model:
            raise invalid("name", "a model's name or id", "neither")
        if len(request.name) > NAME_CHARACTERS_MAX:
            raise invalid("name", f"at most {NAME_CHARACTERS_MAX} characters", f"{len(request.name)} characters")
        if request.unconfirmed:
            return self._describe_unconfirmed(request.name)
        if limited():
            await self._check_scope(request)
        if request.wait_ms:
            await self._leader.newer_published(request.name, (request.epoch, request.version), request.wait_ms)
        await self._leader.confirmed()
        found = self._leader.describe(name=request.name, model=request.model)
        described = protos.from_model(found)
        described.replacing = self._machine is not None and self._machine.being_loaded(found.spec.name) is not None
        if request.hold and found.published:
            held = [self._leader.describe(model=model) for model in found.published[-1].models]
            described.newest.extend(map(protos.from_model, held))
        elif request.hold:
            held = [found]
        else:
            held = []
        for one in held:
            self._leader.holds.hold(one.model)
        return described

    def _describe_unconfirmed(self, name: str) -> pb.ModelDescription:
        """Describe a model from this node's replica of the metadata group, which needs no majority."""
        hosted = self._groups.hosted.get(CATALOGUE_GROUP)
        if hosted is None or self._machine is None:
            raise self._groups.elsewhere(CATALOGUE_GROUP)
        applied, core = hosted.handle.readable_index(), hosted.handle.status().core
        if applied is None or core is None or applied < core.commit_index:
            raise Refusal(Reason.NOT_READY, "this replica of the metadata group has not applied its log")
        found = self._machine.named(self._machine.known_as(name))
        check_model(name, None if found is None else found.spec, self._is_established)
        if found is None:
            raise Refusal(Reason.NOT_READY, f"this replica of the metadata group does not know model {name!r}")
        return protos.from_model(found)

    async def _publish(self, request: pb.PublishRequest, context: Context) -> pb.ModelDescription:
        caller = _caller(request.session, request.sequence, request.secret)
        command = read(PublishVersion, request.publish)
        _length("digest", command.digest, checksum.DIGEST_BYTES, checksum.DIGEST_BYTES)
        _length("layout", command.layout, checksum.DIGEST_BYTES, checksum.DIGEST_BYTES)
        return protos.from_model(await self._leader.lifecycle.publish(caller, command))

    async def _roll_back(self, request: pb.RollBackRequest, context: Context) -> pb.ModelDescription:
        caller = _caller(request.session, request.sequence, request.secret)
        return protos.from_model(await self._leader.lifecycle.roll_back(caller, read(RollBack, request.roll_back)))

    async def _claim_initialization(
        self, request: pb.ClaimInitializationRequest, context: Context
    ) -> pb.ClaimInitializationResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        claim = await self._leader.lifecycle.claim_initialization(caller, request.model, request.generation)
        return build(pb.ClaimInitializationResponse, claim)

    async def _open_model(self, request: pb.OpenModelRequest, context: Context) -> pb.ModelDescription:
        caller = _caller(request.session, request.sequence, request.secret)
        name = self._leader.describe(model=request.model).spec.name
        replacement = self._allowed_replacement(request.replacement, name, request.model)
        model = await self._leader.lifecycle.open_model(
            caller, request.model, request.generation, request.epoch, request.replaces, request.view, replacement
        )
        return protos.from_model(model)

    async def _claim_rank(self, request: pb.ClaimRankRequest, context: Context) -> pb.ClaimRankResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        self._leader.require_leadership()
        model = None if self._machine is None else self._machine.models.get(request.model)
        if model is not None and self._jobs is not None:
            self._jobs.claiming(model)
        with contextlib.nullcontext() if model is None else self._capacity.claiming(model, request.rank):
            claim = await self._leader.claim_rank(caller, request.model, request.generation, request.rank)
        return build(pb.ClaimRankResponse, claim)

    async def _renew_lease(self, request: pb.RenewLeaseRequest, context: Context) -> pb.RenewLeaseResponse:
        caller = _caller(request.session, 0, request.secret)
        if request.pin:  # A save relies on the response, and a replaced leader may not know that the pin has ended.
            await self._leader.confirmed()
        view = self._leader.renew(
            caller, request.model, request.rank, request.lease_epoch, request.initialization_epoch, request.pin
        )
        if self._jobs is not None and request.HasField("report") and not (request.pin or request.initialization_epoch):
            self._jobs.record(self._leader.describe(model=request.model), request.rank, request.report)
        return pb.RenewLeaseResponse(lease_ms=self._leader.lease_ms, view=view_to_proto(view))

    async def _ready(self, request: pb.ReadyRequest, context: Context) -> pb.ReadyResponse:
        caller = _caller(request.session, 0, request.secret)
        member = Member(request.rank, request.lease_epoch, request.weight, request.size_bytes)
        local_ms = request.local_ms if request.HasField("local_ms") else None
        answered = await self._leader.rounds.ready(
            caller, request.model, request.generation, request.round, member, request.wait_ms, local_ms
        )
        return pb.ReadyResponse(
            view=view_to_proto(answered.model.view),
            missing=answered.standing.missing,
            closes_in_ms=answered.standing.closes_in_ms or 0,
            begin_with=answered.begin_with,
        )

    async def _list_rounds(self, request: pb.ListRoundsRequest, context: Context) -> pb.ListRoundsResponse:
        await self._leader.confirmed()
        rounds, more = self._leader.rounds.listed(request.model, request.after_view)
        return pb.ListRoundsResponse(rounds=[build(pb.RoundRecord, one) for one in rounds], more=more)

    async def _release_rank(self, request: pb.ReleaseRankRequest, context: Context) -> pb.ReleaseRankResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        if self._jobs is not None:
            self._leader.require_leadership()
            await self._jobs.release(self._leader.authenticate(caller).session, request)
        await self._leader.release(caller, request.model, request.rank, request.lease_epoch)
        return pb.ReleaseRankResponse()

    async def _set_learning_rate(
        self, request: pb.SetLearningRateRequest, context: Context
    ) -> pb.SetLearningRateResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        wanted = request.from_step if request.HasField("from_step") else None
        step = await self._leader.changes.set_learning_rate(
            caller, request.model, request.generation, request.learning_rate, wanted
        )
        return pb.SetLearningRateResponse(from_step=step)

    async def _pin_model(self, request: pb.PinModelRequest, context: Context) -> pb.PinModelResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        step = request.step if request.HasField("step") else None
        pin = await self._leader.changes.pin(caller, request.model, request.generation, step)
        return pb.PinModelResponse(pin=pin.number, step=pin.step, lease_ms=self._leader.lease_ms, life_ms=PIN_LIFE_MS)

    async def _release_pin(self, request: pb.ReleasePinRequest, context: Context) -> pb.ReleasePinResponse:
        caller = _caller(request.session, request.sequence, request.secret)
        await self._leader.changes.release_pin(caller, request.model, request.generation, request.pin)
        return pb.ReleasePinResponse()

    async def _list_models(self, request: pb.ListModelsRequest, context: Context) -> pb.ListModelsResponse:
        if len(request.after) > NAME_CHARACTERS_MAX:
            raise invalid("after", f"at most {NAME_CHARACTERS_MAX} characters", f"{len(request.after)} characters")
        later = [model for model in await self._leader.models() if model.spec.name > request.after]
        return pb.ListModelsResponse(
            models=[_summary(model) for model in later[:LISTED_MAX]], more=len(later) > LISTED_MAX
        )


def _summary(model: ModelRecord) -> pb.ModelSummary:
    return pb.ModelSummary(
        model=model.model,
        generation=model.generation,
        name=model.spec.name,
        parameters=model.spec.parameters,
        open=model.open,
        ranks=model.spec.ranks,
        ranks_held=sum(lease.held for lease in model.leases),
        optimizer=model.spec.shown_optimizer,
    )


async def _spec(message: pb.ModelSpec) -> ModelSpec:
    check_spec_size(message)
    if message.ByteSize() > SPEC_BYTES_LARGE:
        return await asyncio.to_thread(valid_spec_from_proto, message)
    return valid_spec_from_proto(message)


def _check_client(request: pb.CreateModelRequest | pb.LoadModelRequest) -> None:
    """Reject a request that lacks a field which every supported client sends. Its sender would misplace the data."""
    lacks_parts = isinstance(request, pb.LoadModelRequest) and not request.HasField("parts")
    if not request.stripes or not request.shifts or lacks_parts:
        raise Refusal(
            Reason.CONFLICT,
            "cannot create or load the model, because this client is older than 0.12.0",
            hint="upgrade the client to the servers' release",
        )


def _caller(session: int, sequence: int, secret: bytes) -> SessionProof:
    _length("secret", secret, *SECRET_BYTES)
    return SessionProof(session, sequence, hashlib.sha256(secret).digest())


def _length(field: str, value: bytes, least: int, most: int) -> None:
    if not least <= len(value) <= most:
        expected = f"{least} bytes" if least == most else f"{least} to {most} bytes"
        raise invalid(field, expected, f"{len(value)} bytes")
