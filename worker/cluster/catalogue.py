"""The client's calls to the metadata group (group 0), which stores the catalogue of sessions, models and leases.

A command is a call that group 0 writes to its log. The client sends one command at a time, with increasing sequence
numbers. A retry reuses the original number, so group 0 executes each command once (A4 catalogue-deduplication). For
example, if the response to command 7 is lost, the client resends command 7 and receives the stored result.

Calls follow the leader of group 0 to other nodes, and have no timeout of their own. They are retried until they
succeed, fail permanently or are cancelled by the caller.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, NotFound, ParameterServerError, SpecMismatch
from paramserver.model.layout import Layout
from paramserver.model.replacement import Replacement
from paramserver.model.run_versions import REVISION, RUN_LAYOUT
from paramserver.model.spec import ModelSpec
from paramserver.model.table_limits import dropping_of, grown, limits_of, with_limits_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.block_runs import Runs, blocks_in, runs_of, shard_blocks
from paramserver.wire.job_reports import WorkerReport
from paramserver.wire.messages import fill, read
from paramserver.wire.protos import RankView, check_spec_size, spec_from_proto, spec_to_proto, view_from_proto
from paramserver.worker.cluster.any_replica import unconfirmed_description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session
from paramserver.worker.concurrency.tasks import first_of
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import to_error

GROUP = 0
METADATA_ONLY = frozenset({GROUP})
"""The groups that a lock or a barrier needs."""
PIN_RETRY_S = 0.1
CHANGE_POLL_S = 0.1

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ShardLocation:
    """The blocks of a model that one group stores: `count` blocks, starting at block `first`.

    In a striped model, the blocks are `stride` apart. Otherwise they are contiguous and `stride` is 0.
    """

    group: int
    first: int
    count: int
    stride: int = 0

    @property
    def numbers(self) -> range:
        """The block numbers."""
        return shard_blocks(self.first, self.count, self.stride)


@dataclass(frozen=True, slots=True)
class RankHolder:
    rank: int
    lease_epoch: int
    held: bool
    session: int


@dataclass(frozen=True, slots=True, order=True)
class PublishedVersion:
    """A version of published weights. Versions sort in the order in which they replace each other.

    `epoch` increases with each rollback and each change of layout. `digest` is the xxh3-128 hash of all `size` bytes.
    `layout` is a digest of the tensors' names, shapes and types.
    """

    epoch: int
    version: int
    digest: bytes
    layout: bytes
    weights: int
    """The id of the model that holds a full copy of the weights, or 0 if no full copy is kept."""
    size: int
    delta: int = 0
    """The id of the model that holds the difference from the previous version, or 0 if there is none."""
    delta_size: int = 0


@dataclass(frozen=True, slots=True)
class Description:
    """A model's metadata as group 0 reports it."""

    model: int
    generation: int
    spec: ModelSpec
    shards: tuple[ShardLocation, ...]
    placement_epoch: int
    view: RankView
    open: bool
    ranks: tuple[RankHolder, ...]
    rates: tuple[tuple[int, float], ...] = ()
    """The latest confirmed learning rate changes, as (first step, learning rate) pairs in the order in which they were
    made.
    """
    published: tuple[PublishedVersion, ...] = ()
    """The retained versions of a published model, oldest first."""
    rollbacks: int = 0
    """The number of rollbacks. If the published weights are split into parts, a rollback of any part counts."""
    newest: tuple[Description, ...] = ()
    """The models that hold the newest version, if the request asked for them."""
    replacing: bool = False
    """Whether the next generation of the model is being loaded."""
    origin: int = 0
    """The id of the oldest model from which this one descends by changes and divisions alone, or 0."""

    def continues(self, earlier: Description) -> bool:
        """Return whether only changes and divisions lie between an earlier model of this name and this one."""
        return 0 < self.origin <= earlier.model < self.model

    @property
    def groups(self) -> frozenset[int]:
        """The groups that calls on this model need: the metadata group, and those of its shards."""
        return METADATA_ONLY | {shard.group for shard in self.shards}

    @property
    def parts(self) -> int:
        """The number of parts in each table, or 0 for a model without tables. Shard n holds part n."""
        return len(self.shards) if self.spec.tables else 0


class ModelChanged(FailedPrecondition):
    """A change or a division has replaced the model with `now`. A handle without a rank follows it."""

    now: Description


@dataclass(frozen=True, slots=True)
class InitClaim:
    """The result of claiming the lease that allows a client to initialize a model.

    If `granted` is set, this client must send the initial values under `epoch`. Otherwise, either the model is already
    initialized (`open`), or the client `holder` has the lease for another `lease_ends_ms` milliseconds.
    """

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
    highest_version: int = 0


@dataclass(frozen=True, slots=True)
class PinGrant:
    """A pin, which makes the servers keep version `step` of every block as long as its lease is renewed."""

    pin: int
    step: int
    lease_ms: int


@dataclass(frozen=True, slots=True)
class LoadGrant:
    """A new model that has no name yet. It accepts loaded values under `epoch` as long as its lease is renewed."""

    model: Description
    epoch: int
    lease_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSummary:
    """A summary of one of the cluster's models.

    Attributes:
        model: The model's id, which is never reused.
        ranks_held: The number of ranks that have a worker.
    """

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
    """The response of group 0 to a worker that is ready for a round.

    Attributes:
        view: The latest list of members. If the requested round is still waiting for members, this is the list of an
            earlier round. If the requested round is over, it is the list of a later round.
        missing: The ranks that are not ready yet.
        closes_in_ms: The time until the round starts without the missing ranks, or 0 if too few ranks are ready.
        begin_with: The version at which a late worker rejoins the others, or 0 for any newer version.
    """

    view: RankView
    missing: tuple[int, ...]
    closes_in_ms: int
    begin_with: int = 0


@dataclass(frozen=True, slots=True)
class RoundMember:
    """One worker's contribution to a round. `size_bytes` is its size on the wire."""

    member: int
    weight: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Round:
    """The record of one round.

    A round that lost a member partway through has two records, one for each set of members.

    Attributes:
        round: The number of the round.
        view: A number that increases with each record.
        members: The workers that contributed.
        late: The ranks that were not ready in time.
        blocks: The (first, count) ranges of the blocks that these members updated, or None for all blocks.
    """

    round: int
    view: int
    members: tuple[RoundMember, ...]
    late: tuple[int, ...]
    blocks: Runs | None = None


class Catalogue:
    """Makes one client's calls to group 0."""

    def __init__(self, network: Network, cluster: Cluster, routes: Routes, session: Session, name: str) -> None:
        self._calls = LeaderCalls(network, cluster, routes, GROUP)
        self._network = network
        self._cluster = cluster
        self._session = session
        self._name = name
        self._sequence = session.first_sequence
        self._session_id = 0
        self._turn = asyncio.Lock()
        self._opening = asyncio.Lock()
        self.choosing_rank = asyncio.Lock()
        self.chosen_ranks: set[tuple[int, int]] = set()
        """The (model, rank) pairs that this client is currently claiming."""
        self._spec: tuple[bytes, ModelSpec] | None = None
        """A cache of the last decoded spec, as (serialized spec, decoded spec)."""

    @property
    def problem(self) -> str:
        """Why the latest attempt of the current call failed. It is empty after a successful attempt."""
        return self._calls.problem

    # --- calls

    async def check_exists(self, model: Description) -> None:
        """Raise the error from `why_gone` if the model no longer exists.

        Call this when a server reports that it does not know the model. That server may just be lagging, so its report
        does not prove that the model is gone.
        """
        await self.describe_again(model)

    async def describe_again(self, model: Description) -> Description:
        """Return the model's current description. Raises the error from `why_gone` if it no longer exists."""
        return await self._of(model, self.describe(model=model.model))

    async def outlast_change(self, model: Description) -> None:
        """Wait until no change of the model is in progress, and raise if one has replaced it (T9 whole-changes).

        Call this after a write, because a change in progress may have copied the model without that write. A call
        before the write keeps readers from seeing a write that such a change would discard.
        """
        while (await self.describe_again(model)).replacing:  # noqa: ASYNC110 (servers announce no loads)
            await asyncio.sleep(CHANGE_POLL_S)

    async def why_gone(self, model: Description) -> ParameterServerError:
        """Return an error that explains why the model's id no longer exists."""
        name = model.spec.name
        try:
            now = await self.describe(name)
        except NotFound:
            return NotFound(f"model {name!r} was deleted", "create it again, or load a checkpoint")
        if now.generation > model.generation:
            cause = f"model {name!r} is now at generation {now.generation}, not {model.generation}"
            if not now.continues(model):
                return FailedPrecondition(cause, "it was loaded from a checkpoint meanwhile: open it again")
            changes = (now.spec.history or ())[len(model.spec.history or ()) :]
            what = f"it was changed at {listed(changes)}" if changes else "its tables were divided or regrouped"
            changed = ModelChanged(cause, f"{what}: open it again")
            changed.now = now
            return changed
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

    async def describe_for_reading(self, name: str, timeout_s: float) -> Description:
        """Like `describe`, but use any replica's description if the leader does not respond soon."""

        async def unconfirmed() -> Description:
            return self._description(await unconfirmed_description(self._network, self._cluster, name, timeout_s))

        return await first_of(self.describe(name), unconfirmed())

    async def hold(self, weights: int) -> Description:
        """Describe the model that holds a published version, and make the servers retain it for two more seconds."""
        return self._description(
            await self._call(Method.DESCRIBE_MODEL, pb.DescribeModelRequest(model=weights, hold=True))
        )

    async def published(self, name: str, newer_than: tuple[int, int], wait_ms: int) -> Description:
        """Wait up to `wait_ms` for a version above `newer_than`, which is (epoch, version), and describe the model.

        The result also describes the models that hold the newest version, and the servers retain them for two seconds.
        """
        epoch, version = newer_than
        request = pb.DescribeModelRequest(name=name, epoch=epoch, version=version, wait_ms=wait_ms, hold=True)
        return self._description(await self._call(Method.DESCRIBE_MODEL, request))

    async def publish(self, version: Any) -> Description:
        """Publish a version. `version` is a `PublishVersion` message."""
        return self._description(await self._command(Method.PUBLISH, pb.PublishRequest(publish=version)))

    async def roll_back(self, model: Description, lease_epoch: int, version: int, rollbacks: int) -> Description:
        """Roll back to `version`. `rollbacks` is the number of earlier rollbacks that the caller knows about."""
        wish = pb.RollBack(
            model=model.model,
            generation=model.generation,
            lease_epoch=lease_epoch,
            version=version,
            rollbacks=rollbacks,
        )
        return self._description(await self._command(Method.ROLL_BACK, pb.RollBackRequest(roll_back=wish)))

    async def discard_parts(self, part: Description, lease_epoch: int) -> None:
        """Discard unfinished versions of published weights that are split into parts.

        Readers see a version only once all parts have published it. This call removes all newer versions from every
        part.
        """
        wish = pb.RollBack(
            model=part.model, generation=part.generation, lease_epoch=lease_epoch, version=2**64 - 1, discard=True
        )
        await self._command(Method.ROLL_BACK, pb.RollBackRequest(roll_back=wish))

    async def create(self, spec: ModelSpec) -> Description:
        while True:
            request = pb.CreateModelRequest(spec=_checked(spec), stripes=True, shifts=True)
            try:
                return self._description(await self._command(Method.CREATE_MODEL, request))
            except SpecMismatch as error:
                # Another client may have grown a table while the leader was handling this request.
                if not error.field.endswith(".max_rows") or not await self._has_limits_for(spec):
                    raise

    async def _has_limits_for(self, spec: ModelSpec) -> bool:
        """Return whether the open model of this name differs from `spec` only in higher row limits."""
        try:
            found = await self.describe(spec.name)
        except NotFound:
            return False
        same = with_limits_of(found.spec, spec) == found.spec and dropping_of(spec) == dropping_of(found.spec)
        return found.open and same and grown(found.spec, limits_of(spec)) == found.spec

    def _description(self, message: Any) -> Description:
        """Convert a `ModelDescription` message. The spec is cached, because decoding thousands of tensors is slow."""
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
            replacing=message.replacing,
            origin=message.origin,
            newest=tuple(map(self._description, message.newest)),
        )

    async def claim_initialization(self, model: Description) -> InitClaim:
        request = pb.ClaimInitializationRequest(model=model.model, generation=model.generation)
        answer = await self._of(model, self._command(Method.CLAIM_INITIALIZATION, request))
        return read(InitClaim, answer)

    async def open(
        self,
        model: Description,
        epoch: int,
        replaces: Description | None = None,
        replacement: Replacement = Replacement.UNUSED,
    ) -> Description:
        """Open a model. The copy of a change `replaces` its original, and any other load what `replacement` allows."""
        request = pb.OpenModelRequest(
            model=model.model, generation=model.generation, epoch=epoch, replacement=replacement
        )
        if replaces is not None:
            request.replaces, request.view = replaces.model, replaces.view.number
        # Other calls retry after NOT_OPEN, but this call must not. Here NOT_OPEN means that a block has no initial
        # value from this epoch, which a retry cannot fix.
        opening = self._command(Method.OPEN_MODEL, request, frozenset({Reason.NOT_OPEN}))
        return self._description(await self._of(model, opening))

    async def claim_rank(self, model: Description, rank: int) -> RankGrant:
        request = pb.ClaimRankRequest(model=model.model, generation=model.generation, rank=rank)
        answer = await self._of(model, self._command(Method.CLAIM_RANK, request))
        return read(RankGrant, answer)

    async def release_rank(
        self, model: Description, rank: int, lease_epoch: int, report: WorkerReport | None = None
    ) -> None:
        request = pb.ReleaseRankRequest(model=model.model, rank=rank, lease_epoch=lease_epoch)
        if report is not None:
            fill(request.report, report)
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
        local_ms: int | None = None,
    ) -> RoundStatus:
        """Report that a member has finished a round's local steps.

        The call is not written to the Raft log, and is safe to repeat. With `local_ms`, the duration of those steps,
        the member asks the round to wait for live members.
        """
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
            local_ms=local_ms,
        )
        answer = await self._of(model, self._call(Method.READY, request))
        return RoundStatus(view_from_proto(answer.view), tuple(answer.missing), answer.closes_in_ms, answer.begin_with)

    async def rounds(self, model: Description, after_view: int = 0) -> list[Round]:
        """Return the rounds that group 0 still keeps and whose view is above `after_view`."""
        found: list[Any] = []
        while True:
            request = pb.ListRoundsRequest(model=model.model, after_view=found[-1].view if found else after_view)
            answer = await self._of(model, self._call(Method.LIST_ROUNDS, request))
            found += answer.rounds
            if not answer.more:
                return rounds_of(found, model.spec)

    async def set_learning_rate(self, model: Description, learning_rate: float, from_step: int | None) -> int:
        request = pb.SetLearningRateRequest(
            model=model.model, generation=model.generation, learning_rate=learning_rate, from_step=from_step
        )
        answer = await self._of(model, self._command(Method.SET_LEARNING_RATE, request))
        return int(answer.from_step)

    async def pin(self, model: Description, step: int | None, *, wait: bool = True) -> PinGrant:
        """Pin a version. A model has at most one pin, so wait for an existing pin to end, unless `wait` is False.

        That pin may belong to a subscriber that copies tables, or to a worker that was killed during a save.
        """
        request = pb.PinModelRequest(model=model.model, generation=model.generation, step=step)
        while True:
            try:
                answer = await self._of(model, self._command(Method.PIN_MODEL, request))
                return read(PinGrant, answer)
            except FailedPrecondition as error:
                if not wait or error.condition != Condition.PINNED:
                    raise
            await asyncio.sleep(PIN_RETRY_S)

    async def release_pin(self, model: Description, pin: int) -> None:
        request = pb.ReleasePinRequest(model=model.model, generation=model.generation, pin=pin)
        await self._command(Method.RELEASE_PIN, request)

    async def cut(self) -> Any:
        """Take a consistent snapshot (a cut) of the cluster for a backup, and return it as a `BackupResponse`.

        The cut pins a version of each model for this client, and replaces the pins of its previous cut. The call is not
        deduplicated, so repeating it takes a new cut.
        """
        request = pb.BackupRequest(session=await self._open_session(), secret=self._session.secret)
        return await self._call(Method.BACKUP, request)

    async def load(
        self,
        spec: ModelSpec,
        step: int,
        rates: tuple[tuple[int, float], ...],
        changes: bool = False,
        parts: int = 0,
        replacement: Replacement = Replacement.UNUSED,
    ) -> LoadGrant:
        request = pb.LoadModelRequest(
            spec=_checked(spec),
            step=step,
            rates=[pb.RateFrom(step=at, learning_rate=rate) for at, rate in rates],
            stripes=True,
            shifts=True,
            changes=changes,
            parts=parts,
            replacement=replacement,
        )
        answer = await self._command(Method.LOAD_MODEL, request)
        return LoadGrant(self._description(answer.model), answer.epoch, answer.lease_ms)

    async def give_up_load(self, model: Description) -> None:
        """Delete a model that is being loaded, unless the load has already completed."""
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
        self,
        model: Description,
        *,
        rank: int = 0,
        lease_epoch: int = 0,
        initialization_epoch: int = 0,
        pin: int = 0,
        report: WorkerReport | None = None,
    ) -> tuple[int, RankView]:
        """Renew a lease, and return its duration in milliseconds and the model's current view (its rank holders).

        Renewals are not written to the Raft log, so they need no sequence number and do not queue behind commands.
        """
        request = pb.RenewLeaseRequest(
            session=await self._open_session(),
            secret=self._session.secret,
            model=model.model,
            rank=rank,
            lease_epoch=lease_epoch,
            initialization_epoch=initialization_epoch,
            pin=pin,
        )
        if report is not None:
            fill(request.report, report)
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
                    # Group 0 has evicted this session to make room for others. The session no longer holds anything, so
                    # open it again and resend the command.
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


def rounds_of(records: Sequence[Any], spec: ModelSpec) -> list[Round]:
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
    """Convert the spec to a message. Raises ResourceExhausted if it is too large, since gRPC's error is unclear."""
    message = spec_to_proto(spec)
    try:
        check_spec_size(message)
    except Refusal as refusal:
        raise to_error(refusal) from None
    return message


def rates_of(message: Any) -> tuple[tuple[int, float], ...]:
    """Return the (first step, learning rate) of each confirmed rate change in a `ModelDescription` message."""
    return tuple((one.step, one.learning_rate) for one in message.rates if one.stage > 1)


def published_of(message: Any) -> tuple[PublishedVersion, ...]:
    return tuple(_by_step(read(PublishedVersion, one)) for one in message.published)


def _by_step(one: PublishedVersion) -> PublishedVersion:
    """Number a run's version by its step, and count its revisions as epochs."""
    revision, step = divmod(one.version, REVISION)
    return replace(one, epoch=one.epoch + revision, version=step) if one.layout == RUN_LAYOUT else one
