"""Runs the loop of `Model.stream`, which gives each batch to exactly one push (S28 partitions).

`StreamLoop.run` is a generator of batches and of futures. It never waits itself, so the blocking client and the asyncio
client share it: each waits for the futures in its own way, and passes the batches to the script.

docs/adr/0139-offsets-belong-to-partitions.md explains why every event counts once.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Coroutine, Generator, Iterator
from dataclasses import replace
from typing import Any, TypeAlias, TypeVar

from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite, NormTooLarge
from paramserver.model.spec import Mode
from paramserver.wire.frames import PushKind
from paramserver.wire.offsets import Progress, in_order, owner, progress_in
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.api.streams import stored
from paramserver.worker.api.streams.checks import check_options, check_ranks, check_source
from paramserver.worker.api.streams.file_reader import FileReader
from paramserver.worker.api.streams.files import FileSource
from paramserver.worker.api.streams.kafka import KafkaSource
from paramserver.worker.api.streams.kafka_reader import KafkaReader
from paramserver.worker.api.streams.reader import BatchReader, Chunk, described
from paramserver.worker.api.streams.source import Source
from paramserver.worker.concurrency.futures import Future, settled
from paramserver.worker.push.positions import Position
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

log = logging.getLogger("paramserver")

T = TypeVar("T")
Run: TypeAlias = Generator["Future[Any] | Batch", None, T]


class Batch(list[Any]):
    """The events of one step, as `Model.stream` yields them. They are ordered by partition, and then by offset.

    Attributes:
        offsets: The range of offsets that the batch covers in each partition.
        repeated: Whether an earlier worker began to push this batch.
    """

    def __init__(self, chunk: Chunk, repeated: bool, skip: Callable[[Batch, object], None]) -> None:
        super().__init__(chunk.events)
        self.offsets = {one: range(start, chunk.progress.offsets[one]) for one, start in chunk.progress.starts.items()}
        self.repeated = repeated
        self._skip = skip

    def skip(self, reason: object = "") -> None:
        """Pass this batch without training on it. Call this in place of the push or of `optimizer.step()`.

        The client logs the batch's offsets, and the model counts it as skipped.

        Args:
            reason: Text or an exception for the log.

        Raises:
            FailedPrecondition: The batch was already pushed or skipped.
        """
        self._skip(self, reason)


class StreamLoop:
    """One loop over a source. `Model.stream` documents the arguments and errors."""

    def __init__(
        self,
        handle: Handle,
        steps: ModelSteps,
        source: Source,
        batch_size: int,
        max_wait: float,
        follow: bool,
        skip_expired: bool,
        start: str,
    ) -> None:
        handle.check()
        check_options(source, batch_size, max_wait, start)
        rank, spec = check_ranks(handle), handle.engine.model.spec
        if steps.before_stream is not None:
            steps.before_stream()
        self._handle, self._steps, self._source_name = handle, steps, source.name
        self._wait_s, self._follow = max_wait, follow
        self._lockstep = spec.mode is not Mode.ASP and spec.ranks > 1
        """Whether the other ranks wait for this rank's steps."""
        self._reader = self._reader_of(source, rank, size=batch_size, skip_expired=skip_expired)
        self._starts_at_end = start == "latest"
        """Whether this rank starts at the newest events, and no push has stored that start yet."""
        self._reading: Future[Any] | None = None
        self._last = Progress()
        """The progress that this rank's last push carried, or that its next push will carry if a batch is open."""
        self._skipped = 0
        self._batch: Batch | None = None
        self._step = 0
        """The step that pushes the open batch."""
        self._skips_before = 0
        """How many non-finite gradients the handle had skipped before the open batch."""
        self._pending: Position = None
        """The stored position of the open batch if that is being repeated. It must be pushed unchanged."""

    def _reader_of(self, source: Source, rank: int, **options: Any) -> BatchReader:
        ranks = self._handle.engine.model.spec.ranks

        def owns(partition: int | str) -> bool:
            return owner(partition, ranks) == rank

        if isinstance(source, FileSource):
            return FileReader(source, stored.Ledgers(self._handle, rank, source.name), follow=self._follow, **options)
        if isinstance(source, KafkaSource):
            return KafkaReader(source, owns, needs_all=self._lockstep, **options)
        return BatchReader(source, owns, **options)

    # --- the loop

    def run(self) -> Run[None]:
        if self._steps.stream is not None:
            self._steps.stream.close()
        self._steps.stream, self._steps.abandoned_batch = self, ""
        try:
            yield from self._finish_push()
            yield from self._resume()
            yield from self._train()
            self._between_steps()
        finally:
            self.close()

    def close(self) -> None:
        if self._steps.stream is not self or not self._handle.calls.own_process:
            return
        self._steps.stream = None
        if self._batch and not self._is_pushed:
            message = "the loop over model %r ended in a batch that was not pushed, and will be read again: %s"
            log.warning(message, self._handle.name, described(self._last))
            self._steps.abandoned_batch = described(self._last)
        if self._reading is not None:
            self._reading._job.stop()
        self._reader.close()

    def _resume(self) -> Run[None]:
        """Start the reader after the stored offsets, and repeat this rank's interrupted batch."""
        applied, pending = self._own(self._steps.position), self._own(self._steps.pending_position)
        claimed = yield from self._call(stored.claimed(self._handle.engine))
        check_source(self._handle.name, claimed, self._source_name, self._reader.kind)
        self._reader.note_applied(self._steps.step, applied or Progress())
        yield from _result(self._read(self._reader.start(claimed, pending or applied)))
        # Each rank of a new stream passes its own partitions. An older position means that the stream is not new.
        self._starts_at_end &= not (pending or applied) and bool(claimed.kind or not claimed.offsets)
        if self._starts_at_end:
            yield from _result(self._read(self._reader.skip_to_end(claimed)))
        self._last = pending or applied or Progress()
        self._skipped = self._last.skipped
        if pending is None:
            return
        if not pending.source:  # The script wrote this position itself, so its batch starts at the one before.
            before = {one: applied.offsets.get(one, 0) if applied else 0 for one in in_order(pending.offsets)}
            self._last = replace(pending, starts={one: at for one, at in before.items() if at != pending.offsets[one]})
        chunk = yield from _result(self._read(self._reader.repeat(self._last)))
        self._pending = self._steps.pending_position
        if chunk.progress.events == 0 and self._last.events != 0:
            self._skipped += 1  # Its events have expired, which the reader has logged.
        self._last = chunk.progress
        yield from self._offer(chunk)
        yield from self._finish_push()

    def _train(self) -> Run[None]:
        reading = self._read_next(self._wait_s)
        while True:
            # The push comes first, so that its error is not delayed by an idle source. The read continues meanwhile.
            yield from self._finish_push()
            self._reader.note_applied(self._steps.step, self._last)
            chunk = yield from _result(reading)
            self._handle.engine.check()
            if chunk.events or (yield from self._needs_empty_step(chunk)):
                # An idle rank must not make the other ranks wait for its batches.
                reading = self._read_next(self._wait_s if chunk.events or not self._lockstep else 0.0)
                ranks, self._starts_at_end = self._handle.engine.model.spec.ranks, False
                self._last = replace(chunk.progress, skipped=self._skipped, ranks=ranks, follows=self._follow)
                yield from self._offer(chunk)
            elif self._follow or (not self._lockstep and (yield from _result(self._read(self._reader.has_unread())))):
                reading = self._read_next(self._wait_s)
            else:
                return

    def _needs_empty_step(self, chunk: Chunk) -> Run[bool]:
        if self._starts_at_end:
            return True
        if not self._lockstep:
            last, now = self._last, chunk.progress
            moved = any(offset != last.offsets.get(one, 0) for one, offset in now.offsets.items())
            # The alerts would misjudge a lag that this rank will never reduce, or another loop's `follow`.
            has_stale_lag = any(last.lag(one) and not (one in now.offsets and now.lag(one)) for one in last.offsets)
            has_stale_follows = bool(last.kind) and last.follows != self._follow
            return moved or has_stale_lag or has_stale_follows or self._skipped != last.skipped
        # Every rank steps while any partition has events, and then until it has as many steps as the others.
        progress, steps = yield from self._call(stored.applied(self._handle.engine))
        if self._steps.step < max(steps):
            return True
        return (yield from _result(self._read(self._reader.has_unread(progress.offsets))))

    def _offer(self, chunk: Chunk) -> Run[None]:
        """Let the script push a batch, and return once that push has begun."""
        self._between_steps()
        self._step, self._skips_before = self._steps.step, self._handle.preparer.counts.skipped
        self._batch = batch = Batch(chunk, self._pending is not None, self._skip)
        self._steps.report("step")
        if chunk.events or self._lockstep:
            yield batch
        if self._steps.stream is not self:
            raise FailedPrecondition("another loop over model.stream() has begun", "use one loop per model at a time")
        if self._is_pushed:
            return
        if chunk.events:
            raise FailedPrecondition(
                f"the loop asked for another batch, but did not push this one: {described(self._last)}",
                "push once per batch, or call batch.skip()",
            )
        self._push_nothing()

    def _finish_push(self) -> Run[None]:
        """Wait for the last push, and raise its error."""
        if (future := self._steps.unobserved) is not None:
            yield from _result(future)
        if self._steps.in_flight:  # The script has ignored a timeout.
            yield from _result(self._steps.resume(None))
        self._handle.engine.check()
        batch, self._batch, self._pending = self._batch, None, None
        if batch is None:
            return
        if self._steps.step <= self._step:
            cause = f"the push of a batch was cancelled before it began: {described(self._last)}"
            raise FailedPrecondition(cause, "call model.stream() again, which reads that batch again")
        own_gradient = self._handle.preparer.counts.skipped > self._skips_before
        # A step that is repeated after a restart is sent as a skip, although the servers have applied it.
        if batch and self._last.events != 0 and (own_gradient or (self._steps.skipped and not batch.repeated)):
            self._note_skipped(f"a gradient of step {self._step} was not finite")

    # --- the open batch

    @property
    def _is_pushed(self) -> bool:
        return max(self._steps.pushed, self._steps.step) > self._step

    def position_of_push(self, given: Position) -> Position:
        if given is not None:
            raise InvalidArgument("position= was passed in a loop over model.stream()", "omit it; the stream sets it")
        if self._batch is None or self._is_pushed:
            raise FailedPrecondition(
                "a batch of model.stream() was pushed twice, or after batch.skip(); the first of these calls has "
                f"stored the offsets of all its events, so they are not read again: {described(self._last)}",
                "push once per batch, and pass a smaller batch_size for smaller steps",
            )
        return self._last.as_position() if self._pending is None else self._pending

    @contextlib.contextmanager
    def naming_batch(self) -> Iterator[None]:
        try:
            yield
        except (NonFinite, NormTooLarge) as error:
            error.cause = f"{error.cause}, in the batch of {described(self._last)}"
            error.hint = "; ".join(filter(None, (error.hint, "to continue without this batch, call batch.skip()")))
            error.args = (f"{error.cause}; {error.hint}",)
            raise

    def _skip(self, batch: Batch, reason: object) -> None:
        if self._steps.stream is not self or batch is not self._batch or self._is_pushed:
            raise FailedPrecondition("this batch was already pushed or skipped", "call skip() in place of the push")
        if batch:
            self._note_skipped(str(reason) or "the script called skip()")
            self._last = replace(self._last, events=0)
        if self._pending is None:  # Otherwise the next position carries the count.
            self._last = replace(self._last, skipped=self._skipped)
        self._push_nothing()

    def _note_skipped(self, reason: str) -> None:
        self._skipped += 1
        log.warning("model %r skips the batch of %s: %s", self._handle.name, described(self._last), reason)

    def _push_nothing(self) -> None:
        if self._steps.step_without_gradient is not None:
            self._steps.step_without_gradient()
        else:
            self._handle.preparer.discard()
            self._steps.push_pull_without_gradient(PushKind.EMPTY, None, None, None, None)

    # --- helpers

    def _own(self, position: Position) -> Progress | None:
        if position is not None and progress_in(position) is None:
            raise FailedPrecondition(
                f"model {self._handle.name!r} has the position {position!r}, which model.stream() cannot continue",
                "push once with position={partition number: offset}, which it can",
            )
        return progress_in(position)

    def _between_steps(self) -> None:
        if self._steps.between_steps is not None:
            self._steps.between_steps()
        if self._steps.tracker is not None:
            self._steps.tracker.begin(None)

    def _read_next(self, wait_s: float) -> Future[Chunk]:
        return self._read(self._reader.next(wait_s, follow=self._follow))

    def _read(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a call to the source, which has its own timeouts."""
        self._reading = self._start(work, TIMEOUT_S_MAX, f"reading {self._source_name!r}")
        return self._reading

    def _call(self, work: Coroutine[Any, Any, T]) -> Run[T]:
        return _result(self._start(work, None, f"offsets of {self._handle.name!r}"))

    def _start(self, work: Coroutine[Any, Any, T], timeout_s: float | None, what: str) -> Future[T]:
        if self._handle.closed:
            work.close()
        self._handle.check()
        return self._handle.calls.start(work, timeout_s, what, self._handle.engine.values.why)


def _result[T](future: Future[T]) -> Run[T]:
    yield future
    return future.result()


def blocking(loop: StreamLoop) -> Iterator[Batch]:
    with contextlib.closing(loop.run()) as items:
        for item in items:
            if isinstance(item, Batch):
                yield item
            else:
                item.result()


class AsyncBatches:
    """The batches for `async for`. Unlike an asynchronous generator, it ends its loop as soon as it is dropped."""

    def __init__(self, loop: StreamLoop) -> None:
        self._items = loop.run()

    def __aiter__(self) -> AsyncBatches:
        return self

    async def __anext__(self) -> Batch:
        try:
            for item in self._items:
                if isinstance(item, Batch):
                    return item
                await settled(item)
        except BaseException:
            self._items.close()
            raise
        raise StopAsyncIteration
