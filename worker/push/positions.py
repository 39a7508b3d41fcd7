"""Stores the position in a stream that each push carries, and reads it back after a restart (S27 positions).

A position is stored as a record of tracked state (S17 tracked-state). The record of step `s` holds the positions before
and after that step's batch, and is durable before any block of the step is applied. A restarted rank that is at step
`s` must therefore repeat that batch. A rank that is at a later step has applied it. A small asynchronous push carries
its record in its own log entry (Y7 one-entry-per-push).

Elastic training may finish a step without the rank, so a later step proves nothing there. A second record, without a
batch, then confirms each push.

Servers, checkpoints and backups already keep such records. If the position were a field of the push, a restarted worker
would have to ask every group, and commands, snapshots and checkpoints would need new formats.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Any, TypeAlias

from paramserver.errors import FailedPrecondition, ParameterServerError
from paramserver.model.spec import Mode, ModelSpec
from paramserver.wire import runs
from paramserver.wire.records import POSITION_BYTES_MAX, POSITION_KEY, STATE_BYTES_MAX, Record
from paramserver.worker import plain_data
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.cluster.rank_values import RankValueCalls

log = logging.getLogger("paramserver")

Position: TypeAlias = Any
"""Where a batch ends in a stream, as plain data on the host. None means that there is no position."""

RECORD_OVERHEAD_BYTES = 256
"""More than a record needs in addition to its two positions."""
UNCERTAIN = (
    "model %r is elastic and may have continued without the push of rank %d that ends at position %r. That batch is "
    "pending again, and may count twice; for exact counts, use fixed ranks or asynchronous training"
)


def decoded(position: bytes | None) -> Position:
    return None if position is None else plain_data.loads(position)


class Positions:
    """The positions of one rank, encoded as plain data. Only the step in flight changes them.

    `half_step` is the step that the rank's previous worker has left in only some blocks, if there is one.
    """

    def __init__(self, spec: ModelSpec, values: RankValueCalls, lease: RankLease, half_step: int | None) -> None:
        self._spec, self._values, self._lease = spec, values, lease
        self._step_without_position = half_step
        """A half-applied step whose batch has no position. The blocks that have it would ignore another batch."""
        self.applied: bytes | None = None
        """The position of the last push that every block has applied."""
        self.pending: bytes | None = None
        """The position of a push that has begun, and that some blocks may have applied."""
        self.storing = False
        self._loop = asyncio.get_running_loop()
        self._confirming: asyncio.Task[None] | None = None

    async def restore(self, step: int) -> None:
        """Read the positions of a rank that has just been claimed, and continues at `step`."""
        record, _ = await self._values.get(step, POSITION_KEY, self._lease.rank)
        if record is not None:
            self._lease.make_exclusive()
            self.applied, self.pending = plain_data.loads(record.value)
            if record.step < step and self.pending is not None:
                self._end(certain=self._spec.mode is not Mode.ELASTIC)
        if self.pending is not None and step == self._step_without_position:
            self._step_without_position = None

    def checked(self, position: Position, step: int) -> bytes | None:
        """Encode the position of the next push, which is for `step`.

        Raises InvalidArgument, RankTaken if the position is out of date, or FailedPrecondition for another batch.
        """
        given = None
        if position is not None:
            given = plain_data.dumps(position, "position", POSITION_BYTES_MAX)
            self._lease.make_exclusive()
            if step == self._step_without_position:
                raise FailedPrecondition(
                    f"rank {self._lease.rank} of model {self._spec.name!r} has an interrupted push without a position, "
                    "so the blocks that have that push would ignore this batch",
                    "run the previous script for one more step, or push once without a position outside model.stream()",
                )
        if self.pending is None or given == self.pending:
            return given
        pending = decoded(self.pending)
        with contextlib.suppress(ValueError, RuntimeError):  # Arrays have no truth value.
            if position == pending:  # For example, a dictionary has another order.
                return self.pending
        raise FailedPrecondition(
            f"rank {self._lease.rank} of model {self._spec.name!r} has an interrupted push that ends at position "
            f"{pending!r}, but this push has position={position!r}",
            "push the batch from model.position to model.pending_position again, with position=model.pending_position",
        )

    def fits_run(self, position: bytes) -> bool:
        """Return whether the record of a push with this position is small enough to be sent with the push."""
        return len(self.applied or b"") + len(position) + RECORD_OVERHEAD_BYTES <= runs.POSITION_BYTES_MAX

    def finish(self, step: int) -> None:
        """Note the end of a step whose position is `pending`. Any thread may call this."""
        if self.pending is None:
            return  # Ctrl-C interrupted the end of the step after this call.
        elastic = self._spec.mode is Mode.ELASTIC
        self._end(certain=not elastic or self._lease.step <= step)
        if elastic and self.pending is None:
            self._loop.call_soon_threadsafe(self._begin_confirming, self.record(step + 1, None))

    def _begin_confirming(self, record: Record) -> None:
        self._confirming = asyncio.create_task(self._confirm(record))

    async def store(self, step: int) -> None:
        """Make the record of the push that has begun durable."""
        self.storing = True
        try:
            await self.flush()
            await self._values.put(self._lease, self.record(step, self.pending))
        finally:
            self.storing = False

    async def flush(self) -> None:
        """Wait for the record that confirms the last push. Cancelling this call cancels that record."""
        confirming, self._confirming = self._confirming, None
        if confirming is not None:
            await confirming

    async def _confirm(self, record: Record) -> None:
        with contextlib.suppress(ParameterServerError):  # The next push reports the error, and a restart warns.
            await self._values.put(self._lease, record)

    def _end(self, *, certain: bool) -> None:
        if certain:
            self.applied, self.pending = self.pending, None
        else:
            log.warning(UNCERTAIN, self._spec.name, self._lease.rank, decoded(self.pending))

    def record(self, step: int, end: bytes | None) -> Record:
        """Return the record of a step whose batch ends at `end`."""
        value = plain_data.dumps((self.applied, end), "position", STATE_BYTES_MAX)
        return Record(POSITION_KEY, self._lease.rank, step, value)
