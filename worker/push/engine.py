"""Runs the steps of one open model in one worker, and decides which versions its `Reader` reads.

An `Engine` owns the worker's rank, one push stream per Raft group, and the step in flight. It runs on the client's
event loop, except for direct pushes (`direct.py`), and sees the tensors only as one flat buffer. A block's version is
the number of updates that it has had.

It keeps these invariants (S6 two-versions):

- At most one step is in flight. Step 7, for example, is done when the engine has seen every block at version 8.
- A step finishes with the bytes that it began with, even if the leader, the view or the lease changes. (The view
  records which lease holds each rank.)
- When the last call stops waiting for a step, the engine stops sending it until `wait` is called again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import cached_property
from typing import Any, TypeVar

from paramserver.common import stop_notes
from paramserver.common.errors import Reason, Refusal
from paramserver.errors import FailedPrecondition, Gone, OutcomeUnknown, ParameterServerError, TableFull
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import Codec, Values
from paramserver.numerics.gradient_codecs import PushCodec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import GradientCodec
from paramserver.wire.frames import Hello, PushKind
from paramserver.worker.cluster.any_rank import claim_any
from paramserver.worker.cluster.awaited_ranks import AwaitedRanks, first_s
from paramserver.worker.cluster.catalogue import Description, ShardLocation
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.cluster.rate_changes import change_rate
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.environment import launched_session
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.puller import PulledBlock, PullTarget
from paramserver.worker.pull.recent import Arrived, mark
from paramserver.worker.push import diagnostics
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.error_feedback import ErrorFeedback
from paramserver.worker.push.flight import StepInFlight
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.push.local_update import LocalCopy, ReturnedSum
from paramserver.worker.push.positions import Positions
from paramserver.worker.push.row_step import RowStep
from paramserver.worker.push.stream import GroupPusher
from paramserver.worker.reader import Reader
from paramserver.worker.tables.gradient import Payloads, RowGradient
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.transport.refusals import to_error
from paramserver.worker.transport.retry import TRANSFERRED, Budget
from paramserver.worker.types.consistency import ANY, LINEARIZABLE, Consistency

T = TypeVar("T")


class Engine:
    """The state and operations of a model handle that pushes.

    `codec` encodes the gradients. The reader's codec encodes the weights in both acknowledgements and pulls, because a
    recomputed step must start from bit-identical weights. With `local_update`, the engine receives the gradient sums
    and computes the new weights itself (see `local_update.py`).
    """

    _clocks: tuple[int, ...] = ()
    """In asynchronous training, the clock of each rank, as this handle last saw it."""
    nearby_bytes_min = 2 << 20
    """A shard of at least this many bytes is read from a follower on this machine, if there is one. A follower learns
    of a commit a few milliseconds after the leader. For a smaller shard, that delay outweighs the faster transfer.
    The shards that one server leads count together, because they share its link and their delays overlap.
    """

    def __init__(self, reader: Reader, *, codec: PushCodec = Codec.FP32, local_update: bool = False) -> None:
        self.reader, model = reader, reader.model
        self._network = reader.network
        self._cluster = reader.cluster
        self._routes = reader.routes
        self._catalogue = reader.catalogue
        self.codec = codec
        self.weights_codec = self.step_codec = reader.weights_codec
        self._selects = False
        self.layout = reader.layout
        self.blocks = self.layout.blocks + model.parts
        """The number of blocks that a step updates. Each shard's table rows count as one more block."""
        self.groups = model.groups
        self._feedback = ErrorFeedback(self.layout, codec) if isinstance(codec, GradientCodec) else None
        self.step = 0
        """The next step to compute. This rank has seen every block at this version."""
        self.norm = NO_NORM
        """The gradient norm of the last step that this handle finished, or SKIPPED."""
        self.identical = False
        """Whether all ranks sent the same gradient in the last finished step."""
        self._resumed_step: int | None = None
        self._lease: RankLease | None = None
        self._pushers: dict[int, GroupPusher] = {}
        self._copy = LocalCopy(self.layout, reader.new_puller(Codec.FP32)) if local_update else None
        self._positions: Positions | None = None
        self._flight: StepInFlight | None = None
        self._failure: ParameterServerError | None = None
        self._finishing: dict[asyncio.Task[None], None] = {}

    @cached_property
    def values(self) -> RankValueCalls:
        return RankValueCalls(self._network, self._cluster, self._routes, self._catalogue, self.model)

    @cached_property
    def awaited(self) -> AwaitedRanks:
        delay_s = first_s(self.rank, self.model.spec.ranks)
        return AwaitedRanks(self._network, lambda: self.reader.servers, self.model.model, delay_s, self._stragglers_now)

    async def _stragglers_now(self) -> Collection[int]:
        """Return the ranks that the step waits for, although no leader reports them."""
        return ()

    @property
    def model(self) -> Description:
        return self.reader.model

    # --- rank

    async def claim(self, rank: int) -> None:
        """Claim the rank, find the lowest version of all blocks, and open the streams. Raises RankTaken."""
        lease = RankLease(self._catalogue, self.model, rank, changed=self._lease_changed, lost=self._fail)
        await lease.claim()
        if self.model.parts:
            stop_notes.write(launched_session(), "")
        self.step, is_half_applied = await self._first_step(lease)
        self._lease = lease
        self._positions = Positions(self.model.spec, self.values, lease, self.step if is_half_applied else None)
        self._resumed_step = self.step if lease.lease_epoch > 1 or self.step else None
        lease.start()
        for shard in self.model.shards:
            pusher = self._pushers[shard.group] = self._new_pusher(shard.group)
            pusher.start()

    def _new_pusher(self, group: int) -> GroupPusher:
        return GroupPusher(group, network=self._network, routes=self._routes, owner=self)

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
        for pusher in self._pushers.values():
            pusher.reopen()
        if self._flight is not None and self.in_flight:
            self._pass_over(self._flight)

    # --- pushing

    @property
    def in_flight(self) -> bool:
        return self._flight is not None and not self._flight.done.done()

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
        done = asyncio.get_running_loop().create_future()
        flight = self._new_flight(done, step, kind, gradient, tensors, empty, ready, control)
        self._enter(flight)
        if self._pass_over(flight):
            return flight
        if flight.control.position is None or any(part.position for part in flight.parts.values()):
            self._submit(flight)
        else:
            self._spawn(self._submit_after_position(flight))
        return flight

    def _new_flight(
        self,
        done: asyncio.Future[None],
        step: int,
        kind: PushKind,
        gradient: Values | None,
        tensors: Target | None,
        empty: Collection[int],
        ready: set[int] | None,
        control: StepControl | None,
    ) -> StepInFlight:
        self.check()
        if self._lease is None:
            raise FailedPrecondition("this handle holds no rank", "open the model with rank=...")
        if self._flight is not None and self.in_flight:
            raise FailedPrecondition(f"step {self._flight.step} is still in flight", "wait for it first")
        if step != self.step:
            raise FailedPrecondition(f"step {step} cannot be pushed", f"the next step is {self.step}")
        if self._feedback is not None:
            self._feedback.begin(step)
        control = control or StepControl(self.layout)
        control.changed, control.blocks = self._nudge, self.blocks
        weights = None if tensors is None else tensors.flat
        local = None if self._copy is None else self._copy.begin(step, control.plan, weights, self.weights_codec)
        parts = {
            shard.group: self._group_step(
                number,
                step=step,
                blocks=shard.numbers,
                layout=self.layout,
                kind=kind,
                gradient=gradient,
                weights=weights,
                codec=self.codec,
                weights_codec=self.step_codec,
                feedback=self._feedback,
                empty=empty,
                ready=ready,
                control=control,
                local=local,
                nearby=local is None and self._reads_nearby(shard),
            )
            for number, shard in enumerate(self.model.shards)
        }
        return StepInFlight(
            step, tensors, parts, done, control, gradient is not None, pending=set(parts), ready=ready, local=local
        )

    def _enter(self, flight: StepInFlight) -> None:
        if flight.control.position is not None:
            self.positions.pending = flight.control.position
        self._flight = flight

    def _submit(self, flight: StepInFlight) -> None:
        for group, part in flight.parts.items():
            self._pushers[group].submit(part)
            if flight.ready is not None:
                self._pushers[group].resume()  # Send the ready blocks before any call waits for the step.

    async def _submit_after_position(self, flight: StepInFlight) -> None:
        try:
            await self.positions.store(flight.step)
        except ParameterServerError as error:
            self._fail(error)
        else:
            if flight.pending and not flight.done.done():  # Elastic training may have passed the step meanwhile.
                self._submit(flight)

    def _reads_nearby(self, shard: ShardLocation) -> bool:
        """Return whether to read the shard's new weights from a follower on this machine.

        The follower already receives the sums through replication, so this read adds no network traffic.
        """
        replicas, synchronous = self.reader.replicas, self.model.spec.mode in (Mode.FIXED, Mode.ELASTIC)
        if replicas is None or not synchronous or (route := self._routes.get(shard.group)) is None:
            return False
        reachable = filter(self._network.reachable, self._cluster.addresses(shard.group))
        shards_per_server = max(1.0, len(self.model.shards) / max(1, len(self._cluster.nodes)))
        large = shards_per_server * shard.count * self.model.spec.block_bytes >= self.nearby_bytes_min
        return large and replicas.has_local_follower(reachable, route.address)

    def row_payloads(self, step: int, rows: RowGradient) -> list[Payloads]:
        """Encode the rows of a step for each part. Any thread may call this."""
        return rows.payloads(self.model)

    def _group_step(self, number: int, **step: Any) -> GroupStep:
        """Create the portion of a step that goes to the shard at position `number`."""
        return RowStep(number, **step) if self.model.parts else GroupStep(**step)

    async def select(self, step_codec: Codec) -> None:
        """Make later steps receive only the blocks that their `Selection` requests, encoded in `step_codec`.

        Pulls still use `weights_codec`. No step may be in flight.
        """
        reopens = {step_codec, self.step_codec} != {Codec.FP32}
        self.step_codec, self._selects = step_codec, True
        for pusher in self._pushers.values() if reopens else ():
            pusher.reopen()

    def hand_over(self, blocks: Collection[int]) -> None:
        """Mark the gradient of these blocks as final, so that they are sent. The step must have begun with `ready`."""
        flight = self._flight
        if flight is not None and flight.ready is not None:
            flight.ready.update(blocks)
            self._nudge()

    def _nudge(self) -> None:
        for pusher in self._pushers.values():
            pusher.nudge()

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
        resuming = self._resumed_step is not None and self.step <= self._resumed_step
        return not resuming and all(pusher.holds for pusher in self._pushers.values())

    async def withdraw(self) -> None:
        """Withdraw a step that began with a hold and was not submitted (S15 held-sums). The step may begin again."""
        flight = self._flight
        if flight is not None and flight.control.holds:
            if self.in_flight:
                for pusher in self._pushers.values():
                    pusher.drop()
                await self._held().claim_again()
            # The other ranks may have finished the step without this rank, and a task may be fetching their weights. It
            # is safe to cancel that task, because the next `begin` finds out again that the step is finished.
            for task in self._finishing:
                task.cancel()
            self.check()
            self._flight, self.step = None, flight.step
        self.check()

    async def wait(self, budget: Budget) -> StepInFlight:
        """Wait until the step in flight is done, and return it. If no step is in flight, return the last step.

        Raises DeadlineExceeded if the time budget runs out. Sending then pauses until another call waits.
        """
        flight = self._flight
        if flight is None:
            raise FailedPrecondition("no step was pushed", "push_pull() first")
        flight.waiters += 1
        for pusher in self._pushers.values():
            pusher.resume()
        try:
            while True:
                done, _ = await asyncio.wait([flight.done], timeout=budget.pause_s)
                if done or not budget.continues(flight.progress, self.why):
                    break
        finally:
            flight.waiters -= 1
            if not flight.waiters and not flight.done.done():
                for pusher in self._pushers.values():
                    pusher.pause()
        if not done:
            raise budget.exceeded(self.why())
        flight.done.result()
        return flight

    async def returned_sums(self) -> dict[int, ReturnedSum]:
        """Wait for the gradient sums of the step in flight, and return them by block.

        All blocks of trainable tensors must have been passed to `hand_over`. The result omits any block that the
        servers updated before this rank's gradient for it was sent.
        """
        flight = self._flight
        if flight is None or flight.local is None:
            raise FailedPrecondition("no step returns its sums", "open the model with local_update=True")
        returned: asyncio.Future[Any] = asyncio.create_task(flight.local.returned.wait())
        try:
            await asyncio.wait([returned, flight.done], return_when=asyncio.FIRST_COMPLETED)
        finally:
            returned.cancel()
        self.check()
        return flight.local.sums()

    # --- the `Owner` protocol of stream.py

    def hello(self, group: int) -> Hello:
        lease = self._held()
        return Hello(
            cluster=self._cluster.identity,
            group=group,
            model=self.model.model,
            generation=self.model.generation,
            placement_epoch=self.model.placement_epoch,
            view=lease.view,
            rank=lease.rank,
            lease_epoch=lease.lease_epoch,
            # This flag only lets the servers encode the weights in advance. Whether they send the weights is decided by
            # each frame.
            want_weights=self.step_codec is not Codec.FP32 and not self._selects and self._copy is None,
            weights_codec=self.step_codec,
            want_sums=self._copy is not None,
            resumed_step=self._resumed_step,
            resends=True,
        )

    def group_complete(self, group: int) -> None:
        flight = self._flight
        if flight is None:
            return
        part = flight.parts[group]
        if part.nearby and part.without_weights and flight.tensors is not None:
            self._spawn(self._fetch_nearby(flight, group, flight.tensors))
        else:
            self._group_done(flight, group)

    async def _fetch_nearby(self, flight: StepInFlight, group: int, tensors: Target) -> None:
        part = flight.parts[group]
        TRANSFERRED.set(flight.pulled)
        # Ignore errors here. The blocks then remain missing, so `_fetch` pulls them again and reports any error.
        with contextlib.suppress(ParameterServerError):
            await self.reader.puller.pull(PullTarget(version=flight.version), tensors.flat, part.without_weights)
            part.pulled()
        self._group_done(flight, group)

    def _group_done(self, flight: StepInFlight, group: int) -> None:
        flight.pending.discard(group)
        if flight.pending or flight.done.done():
            return
        missing = [block for part in flight.parts.values() for block in part.without_weights]
        if missing:
            self._begin_fetch(flight, missing)
        else:
            self._finish(flight)

    async def resolve(self, hello: Hello, refusal: Refusal) -> bool:
        lease = self._held()
        match refusal.reason:
            case Reason.VIEW_CHANGED:
                lease.learn_view(refusal.view)
                # The lease may already know the new view from another group. So compare with the view that this stream
                # sent, instead of using the result of `learn_view`.
                return lease.view > hello.view
            case Reason.STALE_LEASE | Reason.RANK_TAKEN:
                await lease.reclaim(hello.lease_epoch)
                return lease.lease_epoch > hello.lease_epoch
            case Reason.STALE_EPOCH:
                return await self._describe_again()
            case Reason.NOT_FOUND if refusal.field != "hello.model":
                raise to_error(refusal)
            case Reason.NOT_FOUND:
                await self._catalogue.check_exists(self.model)
        return False

    def failed(self, group: int, error: ParameterServerError) -> None:
        self._fail(error)

    # --- the end of a step

    def _pass_over(self, flight: StepInFlight) -> bool:
        """Abandon the step in flight if the other ranks finished it without this rank, and return whether they did.

        The engine then fetches the weights that the other ranks produced (E1 elastic-ranks).
        """
        if not self._elastic or self._held().step <= flight.step:
            return False
        for pusher in self._pushers.values():
            pusher.drop()
        flight.pending.clear()
        flight.version = self._held().step
        self._begin_fetch(flight, None)
        return True

    def _begin_fetch(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        for task in self._finishing:
            task.cancel()  # The task was fetching a version that is now out of date.
        self._spawn(self._fetch(flight, missing))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._finishing[task] = None
        task.add_done_callback(lambda done: self._finishing.pop(done, None))

    async def _fetch(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        """Pull the `missing` blocks, which were acknowledged without weights. If `missing` is None, pull all blocks."""
        tensors = flight.tensors
        TRANSFERRED.set(flight.pulled)
        try:
            if flight.local is not None and missing is not None:
                missing = await flight.local.restore(missing)
            while tensors is not None and (missing is None or missing):
                try:
                    await self.reader.puller.pull(PullTarget(version=flight.version), tensors.flat, missing)
                    break
                except Gone:
                    if not self._elastic:
                        raise
                    flight.version, missing = await self._rejoin(flight.version), None
        except ParameterServerError as error:
            self._fail(error)
        else:
            self._finish(flight)

    async def _rejoin(self, version: int) -> int:
        """Rejoin elastic training, and return the version to continue from.

        Call this when the other ranks have continued training without this rank, and the servers have discarded
        `version`. The servers keep the returned version until this rank has pushed a step.
        """
        lease = self._held()
        if lease.step <= version:
            await lease.reclaim(lease.lease_epoch)
        return lease.step

    @property
    def _elastic(self) -> bool:
        """Whether steps proceed without the ranks that no worker holds."""
        return self.model.spec.mode is Mode.ELASTIC

    def _finish(self, flight: StepInFlight) -> None:
        self.step = self.reader.seen = flight.version
        self.norm = flight.control.norm
        if flight.local is not None:
            flight.local.finish()
        self.identical = flight.control.identical and flight.gradient and not flight.unacknowledged
        if flight.tensors is not None:
            mark(flight.tensors, dict.fromkeys(range(self.layout.blocks or 1), PulledBlock(self.step)))
        self._complete(flight)

    def _complete(self, flight: StepInFlight) -> None:
        if flight.done.done():
            return
        # Advance the position first, because another thread reads it as soon as the step is no longer in flight.
        if flight.control.position is not None:
            self.positions.finish(flight.step)
        flight.done.set_result(None)

    # --- pulling

    async def pull(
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
        if self._elastic and not self.in_flight:
            return await self._pull_own(tensors, blocks)
        return await self.reader.pull_version(tensors, self.step, blocks)

    async def pull_after(self, flight: StepInFlight, tensors: Arrived) -> None:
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
        return want or PullTarget(self.step)

    def note_rows(self, found: LookupResult) -> LookupResult:
        """Record the result of a lookup, and return it."""
        return found

    async def at_own_step(self, read: Callable[[int], Awaitable[T]]) -> T:
        """Wait for any submitted step, and then call `read` with the version that this rank's next step starts from.

        In elastic training, the other ranks may have continued training, and the servers may have discarded that
        version. `read` is then called with a newer version, and this rank's next push is discarded.
        """
        flight = self._flight
        if flight is not None and self.in_flight and flight.control.rows is not None:
            await asyncio.wait([flight.done])
        self.check()
        version = self.step
        while True:
            try:
                return await read(version)
            except Gone:
                if not self._elastic:
                    raise
                version = await self._rejoin(version)

    async def _pull_own(self, tensors: Arrived, blocks: Collection[int] | None) -> Arrived:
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
        flight = self._flight
        if flight is None or flight.done.done():
            return self.reader.why()
        if self._positions is not None and self._positions.storing:
            parts = [f"the position of step {flight.step} is not stored yet", *filter(None, [self.values.why()])]
        else:
            some_unreachable = bool(self.reader.watchers.unreachable())
            parts, waiting = diagnostics.why_pushing(flight, self._routes, self._pushers, some_unreachable)
            if waiting:
                parts += self._why_incomplete(flight, waiting)
        return self.reader.why(parts)

    def _why_incomplete(self, flight: StepInFlight, waiting: list[int]) -> list[str]:
        return diagnostics.why_incomplete(flight.step, waiting, self.model.spec, self.awaited.text)

    # --- closing and failures

    async def close(self, release: bool) -> None:
        """Close the streams. With `release`, free the rank now instead of letting its lease expire."""
        flight = self._flight
        if flight is not None:
            self._fail_flight(
                OutcomeUnknown(
                    f"step {flight.step} was abandoned: the model was closed while it was in flight",
                    "open the model again and continue from its `step`, which shows whether this step was applied",
                    step=flight.step,
                    blocks=flight.unacknowledged,
                )
            )
        self.reader.close()
        await all_of(pusher.close() for pusher in self._pushers.values())
        for task in self._finishing:
            task.cancel()
        if self._lease is not None:
            await self._lease.close()
            if self._positions is not None:
                await self._positions.flush()
            if release:
                await self._lease.release()

    def check(self) -> None:
        """Raise the error that made this handle unusable, if there is one."""
        if self._failure is not None:
            raise self._failure

    def _fail(self, error: ParameterServerError) -> None:
        if isinstance(error, TableFull):
            stop_notes.write(launched_session(), str(error))
        self._failure = self._failure or error
        self._fail_flight(self._failure)

    def _fail_flight(self, error: ParameterServerError) -> None:
        flight = self._flight
        if flight is not None and not flight.done.done():
            flight.done.set_exception(error)
            flight.done.exception()  # Retrieve the exception, because asyncio logs exceptions that are never retrieved.

    def _held(self) -> RankLease:
        if self._lease is None:
            raise FailedPrecondition("this handle holds no rank", "open the model with rank=...")
        return self._lease

    async def _describe_again(self) -> bool:
        """Reload the model's description after a server rejected its placement epoch. Return whether it changed."""
        described = await self._catalogue.describe_again(self.model)
        if described.shards != self.model.shards or described.generation != self.model.generation:
            raise FailedPrecondition("the placement of the model's blocks has changed", "open the model again")
        changed = described.placement_epoch != self.model.placement_epoch
        self.reader.model = described
        return changed
