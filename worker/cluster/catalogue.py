"""Calls to group 0: sessions, models, initialization leases, ranks.

Invariants: this client sends its commands one after the other, with increasing sequence numbers, and a retry carries
the number of the first attempt, so that group 0 executes it once (A4 catalogue-deduplication); a call follows group 0's
leader to other nodes and ends only with an answer, with a final refusal, or when the caller, who has the budget,
cancels it. Must not know: blocks, streams.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from paramserver.common.errors import Reason, Refusal
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs, blocks_in, runs_of, shard_blocks
from paramserver.wire.messages import read
from paramserver.wire.protos import RankView, check_spec_size, spec_from_proto, spec_to_proto, view_from_proto
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session
from paramserver.worker.errors import FailedPrecondition, NotFound, ParameterServerError
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import to_error

GROUP = 0
PIN_RETRY_S = 0.1

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ShardLocation:
    """`group` has `count` blocks from `first` on. `stride` is 0 unless the model is striped."""

    group: int
    first: int
    count: int
    stride: int = 0

    @property
    def numbers(self) -> range:
        """The numbers of the blocks."""
        return shard_blocks(self.first, self.count, self.stride)


@dataclass(frozen=True, slots=True)
class RankHolder:
    rank: int
    lease_epoch: int
    held: bool
    session: int


@dataclass(frozen=True, slots=True, order=True)
class PublishedVersion:
    """Weights that readers may pull, in the order in which they replace each other: a rollback or a new layout begins
    another epoch. digest: xxh3-128 of all `size` bytes. layout: of the tensors' names, shapes and types."""

    epoch: int
    version: int
    digest: bytes
    layout: bytes
    weights: int
    """The model that holds the bytes; 0: they are not kept as a whole."""
    size: int
    delta: int = 0
    """The model that holds how they differ from the version before; 0: none does."""
    delta_size: int = 0


@dataclass(frozen=True, slots=True)
class Description:
    """A model as group 0 knows it."""

    model: int
    generation: int
    spec: ModelSpec
    shards: tuple[ShardLocation, ...]
    placement_epoch: int
    view: RankView
    open: bool
    ranks: tuple[RankHolder, ...]
    rates: tuple[tuple[int, float], ...] = ()
    """(step, learning rate) of the latest changes that are final, in the order in which they were made."""
    published: tuple[PublishedVersion, ...] = ()
    """Of a published model: the versions that are kept. The last one is the newest."""
    rollbacks: int = 0
    """How often these versions went back, or those of another part of the same whole."""
    newest: tuple[Description, ...] = ()
    """The models that hold the newest version, where they were asked for, too."""

    @property
    def parts(self) -> int:
        """Into how many parts the tables are cut: one per shard, in their order. 0 for a model without tables."""
        return len(self.shards) if self.spec.tables else 0


@dataclass(frozen=True, slots=True)
class InitClaim:
    """`granted`: this client is to send the initial values, under `epoch`. Otherwise the model is `open`, or `holder`
    has the lease for another `lease_ends_ms`."""

    granted: bool
    epoch: int
    open: bool
    holder: str
    lease_ends_ms: int


@dataclass(frozen=True, slots=True)
class RankGrant:
    lease_epoch: int
    view: RankView
    lowest_version: int
    lease_ms: int


@dataclass(frozen=True, slots=True)
class PinGrant:
    """The servers keep version `step` of every block while the lease is renewed."""

    pin: int
    step: int
    lease_ms: int


@dataclass(frozen=True, slots=True)
class LoadGrant:
    """A new model, still without a name, that takes values under `epoch` while the lease is renewed."""

    model: Description
    epoch: int
    lease_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSummary:
    """One of the cluster's models. `model`: its id, never reused; `ranks_held`: how many of its ranks have a worker."""

    name: str
    model: int
    generation: int
    parameters: int
    open: bool
    ranks: int
    ranks_held: int
    optimizer: str


@dataclass(frozen=True, slots=True)
class RoundStatus:
    """What group 0 answers to who is ready for a round. `view`: of that round its roster, of a later one if it is over,
    else of one before. `missing`: whom it waits for; in `closes_in_ms` it goes on without them, 0 if too few are
    ready. `begin_with`: for who was late: the version with which it goes in step with the others; 0: any newer one."""

    view: RankView
    missing: tuple[int, ...]
    closes_in_ms: int
    begin_with: int = 0


@dataclass(frozen=True, slots=True)
class RoundMember:
    """A contribution to a round. `size_bytes`: as it was sent."""

    member: int
    weight: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Round:
    """A round as group 0 decided it. `late`: members that were not ready. `view`: rises with each. A round that lost a
    member is there twice: `blocks` says which of the model's blocks, as runs of (first, count), had it with these
    members. None: all of them."""

    round: int
    view: int
    members: tuple[RoundMember, ...]
    late: tuple[int, ...]
    blocks: Runs | None = None


class Catalogue:
    """Group 0 for one client."""

    def __init__(self, network: Network, cluster: Cluster, routes: Routes, session: Session, name: str) -> None:
        self._calls = LeaderCalls(network, cluster, routes, GROUP)
        self._session = session
        self._name = name
        self._sequence = session.first_sequence
        self._session_id = 0
        self._turn = asyncio.Lock()
        self._opening = asyncio.Lock()
        self.choosing_rank = asyncio.Lock()
        self.chosen_ranks: set[tuple[int, int]] = set()
        """(model, rank) that calls of this client have chosen and are claiming."""
        self._spec: tuple[bytes, ModelSpec] | None = None
        """The spec that was described last, after its bytes."""

    @property
    def problem(self) -> str:
        """Why the last attempt of the call in progress failed; empty once one succeeded."""
        return self._calls.problem

    # --- calls

    async def check_exists(self, model: Description) -> None:
        """Ask group 0 whether a model still exists that some server does not know: that server may only be behind.
        Raises what `why_gone` returns."""
        await self.describe_again(model)

    async def describe_again(self, model: Description) -> Description:
        """The model as it is now. Raises what `why_gone` returns."""
        return await self._of(model, self.describe(model=model.model))

    async def why_gone(self, model: Description) -> ParameterServerError:
        """The error that says why there is no model of that id any more."""
        name = model.spec.name
        try:
            now = await self.describe(name)
        except NotFound:
            return NotFound(f"model {name!r} was deleted", "create it again, or load a checkpoint")
        if now.generation > model.generation:
            cause = f"model {name!r} is of generation {now.generation}, not {model.generation}"
            return FailedPrecondition(cause, "it was loaded from a checkpoint meanwhile: open it again")
        return NotFound(f"model {name!r} was deleted, and there is another one of that name", "open it again")

    async def _of(self, model: Description, call: Awaitable[T]) -> T:
        try:
            return await call
        except NotFound:
            raise await self.why_gone(model) from None

    async def describe(self, name: str = "", model: int = 0) -> Description:
        try:
            request = pb.DescribeModelRequest(name=name, model=model)
        except UnicodeEncodeError:
            raise NotFound(f"no model {name!r}", "check the name: it is not valid UTF-8") from None
        return self._description(await self._call(Method.DESCRIBE_MODEL, request))

    async def hold(self, weights: int) -> Description:
        """Describe published weights that are to be read. They stay for two seconds."""
        return self._description(
            await self._call(Method.DESCRIBE_MODEL, pb.DescribeModelRequest(model=weights, hold=True))
        )

    async def published(self, name: str, newer_than: tuple[int, int], wait_ms: int) -> Description:
        """A model, once a version above (epoch, version) is published, or after that time. What holds the newest one is
        described, too, and stays for two seconds."""
        epoch, version = newer_than
        request = pb.DescribeModelRequest(name=name, epoch=epoch, version=version, wait_ms=wait_ms, hold=True)
        return self._description(await self._call(Method.DESCRIBE_MODEL, request))

    async def publish(self, version: Any) -> Description:
        """`version`: a `PublishVersion` message."""
        return self._description(await self._command(Method.PUBLISH, pb.PublishRequest(publish=version)))

    async def roll_back(self, model: Description, lease_epoch: int, version: int, rollbacks: int) -> Description:
        """`rollbacks`: of which the caller knows."""
        wish = pb.RollBack(
            model=model.model,
            generation=model.generation,
            lease_epoch=lease_epoch,
            version=version,
            rollbacks=rollbacks,
        )
        return self._description(await self._command(Method.ROLL_BACK, pb.RollBackRequest(roll_back=wish)))

    async def discard_parts(self, part: Description, lease_epoch: int) -> None:
        """Drop what all parts have published beyond the version that readers see. Raises FailedPrecondition if a server
        is too old: such a leader sees a rollback to a version that cannot exist."""
        wish = pb.RollBack(
            model=part.model, generation=part.generation, lease_epoch=lease_epoch, version=2**64 - 1, discard=True
        )
        await self._command(Method.ROLL_BACK, pb.RollBackRequest(roll_back=wish))

    async def create(self, spec: ModelSpec) -> Description:
        request = pb.CreateModelRequest(spec=_checked(spec), stripes=True, shifts=True)
        return self._description(await self._command(Method.CREATE_MODEL, request))

    def _description(self, message: Any) -> Description:
        """The spec is decoded only if it differs from the last one: with thousands of tensors that takes long."""
        raw = message.spec.SerializeToString(deterministic=True)
        if self._spec is None or self._spec[0] != raw:
            self._spec = (raw, spec_from_proto(message.spec))
        return Description(
            model=message.model,
            generation=message.generation,
            spec=self._spec[1],
            shards=tuple(
                ShardLocation(one.group, one.first_block, one.blocks, one.stride)
                for one in message.shards
                if one.blocks or self._spec[1].tables
            ),
            placement_epoch=message.placement_epoch,
            view=view_from_proto(message.view),
            open=message.open,
            ranks=tuple(read(RankHolder, one) for one in message.ranks),
            rates=rates_of(message),
            published=published_of(message),
            rollbacks=message.rollbacks,
            newest=tuple(map(self._description, message.newest)),
        )

    async def claim_initialization(self, model: Description) -> InitClaim:
        request = pb.ClaimInitializationRequest(model=model.model, generation=model.generation)
        answer = await self._of(model, self._command(Method.CLAIM_INITIALIZATION, request))
        return read(InitClaim, answer)

    async def open(self, model: Description, epoch: int) -> Description:
        request = pb.OpenModelRequest(model=model.model, generation=model.generation, epoch=epoch)
        # NOT_OPEN is final here: a block has no value of this epoch, and trying again will not give it one.
        opening = self._command(Method.OPEN_MODEL, request, frozenset({Reason.NOT_OPEN}))
        return self._description(await self._of(model, opening))

    async def claim_rank(self, model: Description, rank: int) -> RankGrant:
        request = pb.ClaimRankRequest(model=model.model, generation=model.generation, rank=rank)
        answer = await self._of(model, self._command(Method.CLAIM_RANK, request))
        return read(RankGrant, answer)

    async def release_rank(self, model: Description, rank: int, lease_epoch: int) -> None:
        request = pb.ReleaseRankRequest(model=model.model, rank=rank, lease_epoch=lease_epoch)
        await self._command(Method.RELEASE_RANK, request)

    async def ready(
        self,
        model: Description,
        *,
        rank: int,
        lease_epoch: int,
        round_: int,
        weight: int,
        size_bytes: int,
        wait_ms: int,
    ) -> RoundStatus:
        """Say that a member has done its local steps of a round. Not a command: it may be said again at any time."""
        request = pb.ReadyRequest(
            session=await self._open_session(),
            secret=self._session.secret,
            model=model.model,
            generation=model.generation,
            rank=rank,
            lease_epoch=lease_epoch,
            round=round_,
            weight=weight,
            size_bytes=size_bytes,
            wait_ms=wait_ms,
        )
        answer = await self._of(model, self._call(Method.READY, request))
        return RoundStatus(view_from_proto(answer.view), tuple(answer.missing), answer.closes_in_ms, answer.begin_with)

    async def rounds(self, model: Description, after_view: int = 0) -> list[Round]:
        """The latest rounds, as many as group 0 keeps, of views after that one."""
        found: list[Any] = []
        while True:
            request = pb.ListRoundsRequest(model=model.model, after_view=found[-1].view if found else after_view)
            answer = await self._of(model, self._call(Method.LIST_ROUNDS, request))
            found += answer.rounds
            if not answer.more:
                return _rounds(found, model.spec)

    async def set_learning_rate(self, model: Description, learning_rate: float, from_step: int | None) -> int:
        request = pb.SetLearningRateRequest(
            model=model.model, generation=model.generation, learning_rate=learning_rate, from_step=from_step
        )
        answer = await self._of(model, self._command(Method.SET_LEARNING_RATE, request))
        return int(answer.from_step)

    async def pin(self, model: Description, step: int | None) -> PinGrant:
        request = pb.PinModelRequest(model=model.model, generation=model.generation, step=step)
        while True:
            try:
                answer = await self._of(model, self._command(Method.PIN_MODEL, request))
                return read(PinGrant, answer)
            except FailedPrecondition as error:
                # Subscribers that copy tables pin briefly and often, so they and saves wait for each other.
                if not model.spec.tables or "is being saved" not in error.cause:
                    raise
            await asyncio.sleep(PIN_RETRY_S)

    async def release_pin(self, model: Description, pin: int) -> None:
        request = pb.ReleasePinRequest(model=model.model, generation=model.generation, pin=pin)
        await self._command(Method.RELEASE_PIN, request)

    async def cut(self) -> Any:
        """Everything at one moment, as a `BackupResponse`. The pins are this client's, and replace those of an earlier
        cut. Not a command: asked again, it is another cut."""
        request = pb.BackupRequest(session=await self._open_session(), secret=self._session.secret)
        return await self._call(Method.BACKUP, request)

    async def load(self, spec: ModelSpec, step: int, rates: tuple[tuple[int, float], ...]) -> LoadGrant:
        request = pb.LoadModelRequest(
            spec=_checked(spec),
            step=step,
            rates=[pb.RateFrom(step=at, learning_rate=rate) for at, rate in rates],
            stripes=True,
            shifts=True,
        )
        answer = await self._command(Method.LOAD_MODEL, request)
        return LoadGrant(self._description(answer.model), answer.epoch, answer.lease_ms)

    async def give_up_load(self, model: Description) -> None:
        """Delete a model that is being loaded. If it is open by now, it stays."""
        request = pb.DeleteModelRequest(model=model.model, generation=model.generation, loading=True)
        await self._command(Method.DELETE_MODEL, request)

    async def delete(self, model: Description, *, force: bool, unpublished: bool = False) -> None:
        request = pb.DeleteModelRequest(
            model=model.model, generation=model.generation, force=force, unpublished=unpublished
        )
        await self._of(model, self._command(Method.DELETE_MODEL, request))

    async def models(self) -> list[ModelSummary]:
        found: list[ModelSummary] = []
        while True:
            request = pb.ListModelsRequest(after=found[-1].name if found else "")
            answer = await self._call(Method.LIST_MODELS, request)
            found += [read(ModelSummary, one) for one in answer.models]
            if not answer.more or not answer.models:
                return found

    async def renew(
        self, model: Description, *, rank: int = 0, lease_epoch: int = 0, initialization_epoch: int = 0, pin: int = 0
    ) -> tuple[int, RankView]:
        """Returns the lease in ms, and the current view. Not a command: renewals are not logged, so they need no
        sequence number and wait for no command before them."""
        request = pb.RenewLeaseRequest(
            session=await self._open_session(),
            secret=self._session.secret,
            model=model.model,
            rank=rank,
            lease_epoch=lease_epoch,
            initialization_epoch=initialization_epoch,
            pin=pin,
        )
        answer = await self._of(model, self._call(Method.RENEW_LEASE, request))
        return answer.lease_ms, view_from_proto(answer.view)

    # --- sessions and sequences

    async def _command(self, method: Method, request: Any, final: frozenset[Reason] = frozenset()) -> Any:
        async with self._turn:
            request.secret = self._session.secret
            self._sequence += 1
            request.sequence = self._sequence
            while True:
                request.session = await self._open_session()
                try:
                    return await self._calls.call(method, request, final)
                except Refusal as refusal:
                    if refusal.reason is not Reason.UNKNOWN_SESSION:
                        raise to_error(refusal) from None
                    # Group 0 dropped the session to make room; this client holds nothing under it any more.
                    self._session_id = 0

    async def _open_session(self) -> int:
        async with self._opening:
            if not self._session_id:
                request = pb.OpenSessionRequest(
                    client=self._session.client, secret_digest=self._session.secret_digest, name=self._name
                )
                answer = await self._call(Method.OPEN_SESSION, request)
                self._session_id = answer.session
            return self._session_id

    async def _call(self, method: Method, request: Any) -> Any:
        try:
            return await self._calls.call(method, request)
        except Refusal as refusal:
            raise to_error(refusal) from None


def _rounds(records: Sequence[Any], spec: ModelSpec) -> list[Round]:
    found = []
    for record, later in itertools.zip_longest(records, records[1:]):
        blocks: Runs | None = None
        again = later is not None and later.round == record.round
        if again or record.before:
            before = blocks_in((one.first, one.count) for one in record.before)
            after = (
                blocks_in((one.first, one.count) for one in later.before)
                if later is not None and again
                else range(Layout(spec).blocks)
            )
            blocks = runs_of(set(after) - before)
        members = tuple(RoundMember(one.rank, one.weight, one.size_bytes) for one in record.members)
        found.append(Round(record.round, record.view, members, tuple(record.late), blocks))
    return found


def _checked(spec: ModelSpec) -> Any:
    """As a message. Raises ResourceExhausted for one that is too long, which gRPC would refuse without saying why."""
    message = spec_to_proto(spec)
    try:
        check_spec_size(message)
    except Refusal as refusal:
        raise to_error(refusal) from None
    return message


def rates_of(message: Any) -> tuple[tuple[int, float], ...]:
    """(first step, learning rate) of the changes whose step is final. `message`: a `ModelDescription`."""
    return tuple((one.step, one.learning_rate) for one in message.rates if one.stage > 1)


def published_of(message: Any) -> tuple[PublishedVersion, ...]:
    return tuple(read(PublishedVersion, one) for one in message.published)
