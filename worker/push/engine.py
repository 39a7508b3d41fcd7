"""Decides which step a worker's rank pushes next, and which versions its `Reader` reads.

An `Engine` holds the rank, and begins and finishes each step. It sees the tensors only as one flat buffer. Three
objects do the rest: `RankStreams` sends the step, `Deadlines` ends the calls that wait for it, and `MissingWeights`
pulls what its replies lack. Any thread may call the plain methods for a step. The coroutines, and the methods that say
so, run on the client's event loop.

A block's version is the number of updates that it has had. The engine keeps these invariants (S6 two-versions):

- At most one step is in flight. Step 7, for example, is done when the engine has seen every block at version 8.
- A step finishes with the bytes that it began with, even if the leader, the view or the lease changes. (The view
  records which lease holds each rank.)
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import cached_property, partial
from typing import Any, TypeVar

from paramserver.common import stop_notes
from paramserver.errors import FailedPrecondition, Gone, OutcomeUnknown, ParameterServerError, TableFull
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import Codec, Values
from paramserver.numerics.gradient_codecs import PushCodec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import GradientCodec
from paramserver.wire.frames import PushKind
from paramserver.worker.cluster.any_rank import claim_any
from paramserver.worker.cluster.awaited_ranks import AwaitedRanks, Stragglers, first_s
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.cluster.rate_changes import change_rate
from paramserver.worker.concurrency.futures import settled
from paramserver.worker.concurrency.tasks import first_of
from paramserver.worker.environment import launched_session
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push import diagnostics
from paramserver.worker.push.arrivals import Arrivals
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.deadlines import Deadlines
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.local_update import LocalCopy, ReturnedSum
from paramserver.worker.push.loop_ends import LoopEnds
from paramserver.worker.push.meter import StepMeter
from paramserver.worker.push.missing_weights import MissingWeights
from paramserver.worker.push.positions import Positions
from paramserver.worker.push.rank_streams import RankStreams
from paramserver.worker.push.shard_push import ShardBlocks, ShardPush
from paramserver.worker.push.step_in_flight import StepInFlight
from paramserver.worker.reader import Reader
from paramserver.worker.tables.gradient import Payloads, RowGradient
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.transport.retry import BUDGET, Budget
from paramserver.worker.types.consistency import ANY, LINEARIZABLE, Consistency

T = TypeVar("T")

HERE_BYTES_MAX = 2 << 20
"""The thread that submits a step also sends it, if its dense blocks are at most this large. Otherwise, it would delay
the script's computation for longer than it takes to wake the streams' threads.
"""


class Engine:
    """The state and operations of a model handle that pushes.

    `codec` encodes the gradients. The reader's codec encodes the weights in both acknowledgements and pulls, because a
    recomputed step must start from bit-identical weights. With `local_update`, the engine receives the gradient sums
    and computes the new weights itself (see `local_update.py`).
    """

    _clocks: tuple[int, ...] = ()
    """In asynchronous training, the clock of each rank, as this handle last saw it."""
    loop_ends: LoopEnds | None = None
    oldest_version = 0
    """A repeated step reads this version if the servers lack its own, as after loading a checkpoint."""
    _loop: asyncio.AbstractEventLoop
    deadlines: Deadlines
    """These two exist once the engine has a rank."""

    def __init__(self, reader: Reader, *, codec: PushCodec = Codec.FP32, local_update: bool = False) -> None:
        self.reader, model = reader, reader.model
        self._catalogue = reader.catalogue
        self.codec = codec
        self.weights_codec = reader.weights_codec
        self.layout = reader.layout
        self.blocks = self.layout.blocks + model.parts
        """The number of blocks that a step updates. Each shard's table rows count as one more block."""
        self.groups = model.groups
        self._shards = {one.group: ShardBlocks(self.layout, one.numbers, at) for at, one in enumerate(model.shards)}
        self._is_small = sum(blocks.dense_bytes for blocks in self._shards.values()) <= HERE_BYTES_MAX
        self._is_elastic = model.spec.mode is Mode.ELASTIC
        """Whether steps proceed without the ranks that no worker holds."""
        self._feedback = ErrorFeedback(self.layout, codec) if isinstance(codec, GradientCodec) else None
        self._copy = LocalCopy(self.layout, reader.new_puller(Codec.FP32)) if local_update else None
        self.streams = RankStreams(reader, self._acknowledged, self.fail, wants_sums=local_update)
        self.missing_weights = MissingWeights(reader, self._fetch, self._finish, self.fail)
        self.step = 0
        """The next step to compute. This rank has seen every block at this version."""
        self.norm = NO_NORM
        """The gradient norm of the last step that this handle finished, or SKIPPED."""
        self.identical = False
        """Whether all ranks sent the same gradient in the last finished step."""
        self.flight: StepInFlight | None = None
        """The step that began last."""
        self.meter = StepMeter()
        self._lease: RankLease | None = None
        self._positions: Positions | None = None
        self._failure: ParameterServerError | None = None
        self._is_closed = False

    @cached_property
    def values(self) -> RankValueCalls:
        reader = self.reader
        return RankValueCalls(reader.network, reader.cluster, reader.routes, self._catalogue, self.model)

    @cached_property
    def awaited(self) -> AwaitedRanks:
        """The ranks for which the step in flight waits."""
        return self._awaited_ranks(self.fail)

    def _awaited_ranks(self, failed: Callable[[ParameterServerError], None]) -> AwaitedRanks:
        spec = self.model.spec

        async def check(ranks: Collection[int], step: int) -> None:
            try:
                if self.loop_ends is not None and spec.mode in (Mode.FIXED, Mode.SSP):
                    needs_push = self.in_flight or spec.mode is Mode.SSP
                    await self.loop_ends.check_peers(spec.name, ranks, step, needs_push=needs_push)
            except FailedPrecondition as error:
                stop_notes.write(launched_session(), str(error))
                failed(error)

        reader, delay_s = self.reader, first_s(self.rank, self.model.spec.ranks)
        return AwaitedRanks(
            reader.network, lambda: reader.servers, self.model, self.rank, delay_s, self._stragglers_now, check
        )

    async def _stragglers_now(self) -> Stragglers:
        """Return the ranks that this rank waits for, although no leader reports them."""
        return Stragglers((), self.step)

    async def with_peers(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a call that may wait for other ranks. Its default timeout then waits for those that are alive."""
        errors: list[ParameterServerError] = []

        def failed(error: ParameterServerError) -> None:
            errors.append(error)
            limit.reschedule(0)

        awaited = self._awaited_ranks(failed)
        if (budget := BUDGET.get(None)) is not None:
            budget.peers = awaited
        timer = asyncio.get_running_loop().call_later(awaited.first_s, awaited.start)
        try:
            async with asyncio.timeout(None) as limit:
                return await work
        except TimeoutError as error:
            raise errors[0] if errors else error from None
        finally:
            timer.cancel()
            awaited.stop(False)

    @property
    def model(self) -> Description:
        return self.reader.model

    # --- rank

    async def claim(self, rank: int) -> None:
        """Claim the rank, find the lowest version of all blocks, and open the streams. Raises RankTaken."""
        lease = RankLease(self._catalogue, self.model, rank, changed=self._lease_changed, lost=self.fail)
        await lease.claim()
        if self.model.parts:
            stop_notes.write(launched_session(), "")
        self.step, is_half_applied = await self._first_step(lease)
        self._hold(lease)
        self._positions = Positions(self.model.spec, self.values, lease, self.step if is_half_applied else None)
        self.streams.resumed_step = self.step if lease.lease_epoch > 1 or self.step else None
        lease.start()
        self.streams.open(lease)

    def _hold(self, lease: RankLease) -> None:
        """Become able to push under this lease, on the event loop."""
        self._lease, self._loop = lease, asyncio.get_running_loop()
        self.meter.now_s = self._loop.time
        lease.reporting = lambda restarts: self.meter.reporting(self.step, restarts)
        self.deadlines = Deadlines(self.awaited, self.streams.wake, lambda: self.why())

    async def _first_step(self, lease: RankLease) -> tuple[int, bool]:
        """Return the step at which the rank continues, and whether some blocks already have its push for that step."""
        self.reader.seen = lease.step
        return lease.step, self.model.spec.mode is Mode.FIXED and lease.highest_version > lease.step

    async def claim_any(self, before: int | None, launched: int | None = None) -> None:
        """Claim a free rank, or raise ResourceExhausted.

        `before` is the rank that this session held in an earlier process. That rank is preferred if it is available,
        and then `launched`, which the launcher gave this process.
        """
        await claim_any(self._catalogue, self.model, self.claim, before, launched)

    @property
    def rank(self) -> int | None:
        return self._lease.rank if self._lease is not None else None

    @property
    def clocks(self) -> tuple[int, ...]:
        return self._clocks

    @property
    def lease(self) -> RankLease:
        """The lease on this handle's rank. Raises FailedPrecondition if the handle holds no rank."""
        return self._held()

    @property
    def positions(self) -> Positions:
        """The positions of this handle's rank. Raises FailedPrecondition if it has none."""
        if self._positions is None:
            raise FailedPrecondition("only a rank that pushes steps has a position", "open the model with rank=...")
        return self._positions

    def _lease_changed(self) -> None:
        self.streams.reopen()
        if self.flight is not None and self.in_flight and self._is_passed(self.flight):
            self.missing_weights.pass_over(self.flight, self._held().step)

    # --- the beginning of a step

    @property
    def in_flight(self) -> bool:
        return self.flight is not None and not self.flight.is_over

    def begin(
        self,
        step: int,
        kind: PushKind,
        gradient: Values | None,
        tensors: Target | None,
        empty: Collection[int] = (),
        ready: set[int] | None = None,
        control: StepControl | None = None,
    ) -> StepInFlight:
        """Begin to push a step.

        Args:
            gradient: Float32 values, or values in this handle's codec. They must not change until the step is done.
            tensors: The destination of the updated weights. If None, the servers send no weights.
            empty: The blocks for which this rank has no gradient.
            ready: The blocks whose gradient is final, or None for all blocks. The caller marks each other block as
                final with `hand_over`. Until then, it may still add that block to `empty`.
            control: The data that accompanies the gradient. The caller must call its `submit`, now or later.
        """
        self._check_next(step)
        if self._feedback is not None:
            self._feedback.begin(step)
        control = control or StepControl(self.layout)
        control.changed, control.blocks = self.streams.wake, self.blocks
        weights, codec = None if tensors is None else tensors.flat, self.streams.weights_codec
        local = None if self._copy is None else self._copy.begin(step, control.plan, weights, codec)
        contributions = Contributions(
            self.layout, step, kind, gradient, control, self.codec, self._feedback, empty, ready
        )
        shards = self._shard_pushes(contributions, Arrivals(self.layout, weights, codec, control.selection, local))
        self.meter.begin(shards.values(), is_final=ready is None)
        flight = StepInFlight(contributions, tensors, shards, local)
        try:
            self._launch(flight, here=self._is_small and ready is None)
        except BaseException:
            if self.flight is flight:  # Ctrl-C has interrupted a step that has begun, so it must continue.
                self._launch(flight, here=False)
            raise
        return flight

    def _check_next(self, step: int) -> None:
        if self._failure is not None:
            raise self._failure
        if self._lease is None:
            raise FailedPrecondition("this handle holds no rank", "open the model with rank=...")
        if self.flight is not None and not self.flight.is_over:
            raise FailedPrecondition(f"step {self.flight.step} is still in flight", "wait for it first")
        if step != self.step:
            raise FailedPrecondition(f"step {step} cannot be pushed", f"the next step is {self.step}")

    def _shard_pushes(self, contributions: Contributions, arrivals: Arrivals) -> dict[int, ShardPush]:
        return {group: ShardPush(blocks, contributions, arrivals) for group, blocks in self._shards.items()}

    def _launch(self, flight: StepInFlight, *, here: bool) -> None:
        """Make this the step in flight, and send it. The call may be repeated."""
        self.flight, position = flight, flight.control.position
        if position is not None and not flight.is_over:
            self.positions.pending = position
        # The loop may have failed or closed the engine since `_check_next`, without seeing this step.
        is_unusual = self._failure is not None or self._is_closed or (self._is_elastic and self._is_passed(flight))
        must_store = flight.control.record is not None or (position and not flight.carries_position)
        if is_unusual or must_store or self.missing_weights.may_be_nearby(flight):
            self._loop.call_soon_threadsafe(self._spawn, flight, "preparation", self._prepare_and_submit)
        else:
            self.streams.submit(flight, here=here)

    def _spawn(self, flight: StepInFlight, purpose: str, work: Callable[[StepInFlight], Awaitable[None]]) -> None:
        """Start a task of a step on the event loop, unless it was started before."""

        async def run() -> None:
            try:
                await work(flight)
            except ParameterServerError as error:
                self.fail(error)

        if flight is self.flight and purpose not in flight.tasks:
            flight.tasks[purpose] = asyncio.create_task(run())

    async def _prepare_and_submit(self, flight: StepInFlight) -> None:
        """Do what only the event loop can do before a step is sent."""
        if self._is_closed:
            self._abandon()
            return
        self.check()
        if self._is_passed(flight):
            self.missing_weights.pass_over(flight, self._held().step)
            return
        if self.missing_weights.may_be_nearby(flight):
            self.missing_weights.choose_nearby(flight)
        if flight.control.record is not None:
            await settled(flight.control.record)
        if flight.control.position is not None and not flight.carries_position:
            await self.positions.store(flight.step)
        self.streams.submit(flight)

    def _is_passed(self, flight: StepInFlight) -> bool:
        """Return whether the other ranks have finished the step without this rank (E1 elastic-ranks)."""
        return self._is_elastic and self._held().step > flight.step

    def row_payloads(self, step: int, rows: RowGradient) -> list[Payloads]:
        """Encode the rows of a step for each part."""
        return rows.payloads(self.model)

    async def select(self, codec: Codec) -> None:
        """Make later steps receive only the blocks that their `Selection` requests, encoded in `codec`.

        Pulls still use `weights_codec`. No step may be in flight.
        """
        self.streams.select(codec)

    # --- a step whose gradient is sent early

    def hand_over(self, blocks: Collection[int]) -> None:
        """Mark the gradient of these blocks as final, so that they are sent. The step must have begun with `ready`."""
        if self.flight is not None and (ready := self.flight.contributions.ready) is not None:
            ready.update(blocks)
            self.streams.wake()

    @property
    def can_hold(self) -> bool:
        """Whether the next step may be sent early, before its gradient is final.

        Such a step carries a hold, which is a flag that tells the leaders not to apply the step yet. A step is
        therefore sent early only if all leaders have responded.

        The first step after a restart must not be sent early. When the first block of that step arrives, the servers
        conclude that the rank has finished all `gather()` calls that precede the step (S18 gathers-are-final).

        Local updates override both rules. With them, every step is sent early, because the other ranks wait for the
        step's sums at the end of their backward pass.
        """
        if self._copy is not None:
            return True
        resumed_step = self.streams.resumed_step
        return (resumed_step is None or self.step > resumed_step) and self.streams.are_answering

    async def withdraw(self) -> None:
        """Withdraw a step that began with a hold and was not submitted (S15 held-sums). The step may begin again."""
        flight = self.flight
        if flight is not None and flight.control.holds:
            if self.in_flight:
                flight.drop()
                await self._held().claim_again()
            # The other ranks may have finished the step without this rank, and a task may be fetching their weights. It
            # is safe to cancel that task, because the next `begin` finds out again that the step is finished.
            flight.cancel_tasks()
            self.check()
            self.flight, self.step = None, flight.step
        self.check()

    async def returned_sums(self) -> dict[int, ReturnedSum]:
        """Wait for the gradient sums of the step in flight, and return them by block.

        All blocks of trainable tensors must have been passed to `hand_over`. The result omits any block that the
        servers updated before this rank's gradient for it was sent.
        """
        flight, returned = self.flight, asyncio.Event()
        if flight is None or flight.local is None:
            raise FailedPrecondition("no step returns its sums", "open the model with local_update=True")
        flight.local.when_returned = partial(self._loop.call_soon_threadsafe, returned.set)
        if not flight.local.has_returned:
            self.meter.submit()
            await self.with_peers(first_of(returned.wait(), self._until_over(flight)))
            self.meter.resume_computing()
        self.check()
        return flight.local.sums()

    # --- the end of a step

    async def wait(self, budget: Budget, *, names_ranks: bool = False) -> StepInFlight:
        """Wait until the step in flight is done, and return it. If no step is in flight, return the last step.

        Raises DeadlineExceeded if the time budget runs out. Sending then pauses until another call waits. With
        `names_ranks`, a slow step asks the servers which ranks it waits for.
        """
        if (flight := self.flight) is None:
            raise FailedPrecondition("no step was pushed", "push_pull() first")
        await self.deadlines.wait(flight, budget, names_ranks=names_ranks)
        return flight

    async def _until_over(self, flight: StepInFlight) -> None:
        """Wait for the end of a step, without keeping it going. Raises only if the handle has failed."""
        with contextlib.suppress(ParameterServerError):
            await self.deadlines.wait(flight)
        self.check()

    def assist(self, timeout_s: float) -> None:
        """Receive the replies to the step in flight on this thread, which has nothing else to do but wait."""
        if (flight := self.flight) is not None and not flight.is_over:
            self.streams.receive_here(flight, timeout_s)

    def _acknowledged(self) -> None:
        """Continue after a group has acknowledged all its blocks."""
        if (flight := self.flight) is None:
            return
        is_complete, lacks_weights = not flight.is_dropped, False
        for shard in flight.shards.values():
            is_complete = is_complete and not shard.unacknowledged
            lacks_weights = lacks_weights or bool(shard.missing)
        if lacks_weights:
            self._loop.call_soon_threadsafe(self.missing_weights.advance, flight)
        elif is_complete:
            self._finish(flight)

    async def _fetch(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        assert flight.tensors is not None
        while True:
            try:
                await self.reader.puller.pull(PullTarget(version=flight.version), flight.tensors.flat, missing)
                return
            except Gone:
                if not self._is_elastic:
                    raise
                flight.version, missing = await self._rejoin(flight.version), None

    async def _rejoin(self, version: int) -> int:
        """Rejoin elastic training, and return the version to continue from.

        Call this when the other ranks have continued training without this rank, and the servers have discarded
        `version`. The servers keep the returned version until this rank has pushed a step.
        """
        lease = self._held()
        if lease.step <= version:
            await lease.reclaim(lease.lease_epoch)
        return lease.step

    def _finish(self, flight: StepInFlight, error: ParameterServerError | None = None) -> None:
        """End a step, and the calls that wait for it. The call may be repeated."""
        with flight.lock:
            if not flight.is_over:
                if error is None:
                    self._record(flight)
                    self.meter.finish(flight.step)
                    if flight.control.position is not None:
                        self.positions.finish(flight.step)
                flight.error, flight.is_over = error, True
        self.deadlines.end_waits(flight)

    def _record(self, flight: StepInFlight) -> None:
        """Adopt the result of a step that is done."""
        control, version = flight.control, flight.version
        self.step = self.reader.seen = version
        self.norm = control.norm
        self.identical = control.identical and flight.contributions.gradient is not None and not flight.is_dropped
        if flight.local is not None:
            flight.local.finish()
        if (tensors := flight.tensors) is not None:
            tensors.version, tensors.versions = version, (version,) * (self.layout.blocks or 1)
            tensors.clocks, tensors.age_ms, tensors.confirmed = (), 0, True

    # --- pulling

    async def pull[Arrived: Target](
        self,
        tensors: Arrived,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency = ANY,
        if_newer_than: int | None = None,
        blocks: Collection[int] | None = None,
    ) -> Arrived | None:
        """Like `Reader.pull`, but the default version is the one that this rank's next step starts from."""
        self.check()
        if version is not None:
            return await self.reader.pull_version(tensors, version, blocks)
        if min_version is not None or consistency is not ANY:
            want = PullTarget(None, min_version or 0, consistency, if_newer_than)
            return await self.reader.pull_recent(tensors, want, blocks)
        if if_newer_than is not None and self.step <= if_newer_than:
            return None
        if self._is_elastic and not self.in_flight:
            return await self._pull_own(tensors, blocks)
        return await self.reader.pull_version(tensors, max(self.step, self.oldest_version), blocks)

    async def pull_after(self, flight: StepInFlight, tensors: Target) -> None:
        """Pull the weights that resulted from a finished step."""
        await self.pull(tensors, version=flight.version)

    async def read_rows(self, hashes: Sequence[Hashes], want: PullTarget | None) -> LookupResult:
        """Read table rows. If `want` is None, read the rows for this rank's next step."""
        self.check()
        if want is None:
            return await self.at_own_step(lambda version: self.reader.rows.read(hashes, PullTarget(version)))
        return await self.reader.rows.read(hashes, want)

    def rows_target(self, want: PullTarget | None) -> PullTarget:
        """Return what `read_rows` requests while no step is in flight."""
        return want or PullTarget(max(self.step, self.oldest_version))

    def note_rows(self, found: LookupResult) -> LookupResult:
        """Record the result of a lookup, and return it."""
        return found

    async def at_own_step(self, read: Callable[[int], Awaitable[T]]) -> T:
        """Wait for any submitted step, and then call `read` with the version that this rank's next step starts from.

        In elastic training, the other ranks may have continued training, and the servers may have discarded that
        version. `read` is then called with a newer version, and this rank's next push is discarded.
        """
        flight = self.flight
        if flight is not None and self.in_flight and flight.control.rows is not None:
            await self._until_over(flight)
        self.check()
        version = max(self.step, self.oldest_version)
        while True:
            try:
                return await read(version)
            except Gone:
                if not self._is_elastic:
                    raise
                version = await self._rejoin(version)

    async def _pull_own[Arrived: Target](self, tensors: Arrived, blocks: Collection[int] | None) -> Arrived:
        """Pull the weights for this rank's next step, even if the other ranks have continued training without it."""
        self.step = self.reader.seen = max(self.step, self._held().step)
        while True:
            try:
                return await self.reader.pull_version(tensors, self.step, blocks)
            except Gone:
                self.step = self.reader.seen = await self._rejoin(self.step)

    # --- the learning rate

    @property
    def catalogue_problem(self) -> str:
        return self._catalogue.problem

    async def set_learning_rate(self, learning_rate: float, from_step: int | None) -> int:
        async def reached() -> int:
            return max((await self.reader.puller.versions(consistency=LINEARIZABLE)).values())

        synchronous = self.model.spec.mode in (Mode.FIXED, Mode.ELASTIC)
        if from_step is None and synchronous and self.rank is not None and not self.in_flight:
            with contextlib.suppress(FailedPrecondition):  # A part of the step may be applied already.
                return await change_rate(self._catalogue, self.model, learning_rate, self.step, None)
        first = await change_rate(self._catalogue, self.model, learning_rate, from_step, reached)
        if self.rank is None:  # No change succeeds while a rank is held.
            await self._catalogue.outlast_change(self.model)
        return first

    # --- diagnostics

    def why(self) -> str:
        """Describe in one line what the current step or pull is waiting for. Return "" if no problem is known."""
        flight = self.flight
        if flight is None or flight.is_over:
            return self.reader.why()
        if flight.control.record is not None and not flight.control.record.done():
            parts = [f"the tracked state of step {flight.step} is not stored yet", *filter(None, [self.values.why()])]
        elif self._positions is not None and self._positions.storing:
            parts = [f"the position of step {flight.step} is not stored yet", *filter(None, [self.values.why()])]
        else:
            some_unreachable = bool(self.reader.watchers.unreachable())
            parts, waiting = diagnostics.why_pushing(flight, self.reader.routes, self.streams.pushers, some_unreachable)
            if waiting:
                parts += self._why_incomplete(flight, waiting)
        return self.reader.why(parts)

    def _why_incomplete(self, flight: StepInFlight, waiting: list[int]) -> list[str]:
        return diagnostics.why_incomplete(flight.step, waiting, self.model.spec, self.awaited.text)

    # --- closing and failures

    async def close(self, release: bool) -> None:
        """Close the streams. With `release`, free the rank now instead of letting its lease expire."""
        self._is_closed = True
        self._abandon()
        self.reader.close()
        await self.streams.close()
        if self.flight is not None:
            self.flight.cancel_tasks()
        if self._lease is not None:
            self.deadlines.close()
            await self._lease.close()
            if self._positions is not None:
                await self._positions.flush()
            if release:
                await self._lease.release()

    def check(self) -> None:
        """Raise the error that made this handle unusable, if there is one."""
        if self._failure is not None:
            raise self._failure

    def fail(self, error: ParameterServerError) -> None:
        """Make the handle unusable, and end the step in flight with the error. Call this on the event loop."""
        if isinstance(error, TableFull):
            stop_notes.write(launched_session(), str(error))
        self._failure = self._failure or error
        if self.flight is not None:
            self._finish(self.flight, self._failure)

    def _abandon(self) -> None:
        if (flight := self.flight) is not None and not flight.is_over:
            error = OutcomeUnknown(
                f"step {flight.step} was abandoned: the model was closed while it was in flight",
                "open the model again and continue from its `step`, which shows whether this step was applied",
                step=flight.step,
                blocks=flight.unacknowledged,
            )
            self._finish(flight, error)

    def _held(self) -> RankLease:
        if self._lease is None:
            raise FailedPrecondition("this handle holds no rank", "open the model with rank=...")
        return self._lease
