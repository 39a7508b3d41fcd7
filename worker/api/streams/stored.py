"""Reads the offsets that the ranks of a model have stored, and reads and writes their ledgers."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from paramserver.errors import FailedPrecondition
from paramserver.model import clocks
from paramserver.model.spec import STEP_MAX
from paramserver.wire import offsets
from paramserver.wire.offsets import OFFSETS_KEY, Progress
from paramserver.wire.records import POSITION_KEY, Record
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.concurrency.within import within
from paramserver.worker.push.engine import Engine
from paramserver.worker.types.known_files import FILES_KEY, Ledger, ledgers_in

T = TypeVar("T")

RESET = "pass change=paramserver.Change(reset_offsets=True), which keeps the weights and the optimizer state"


@dataclass(frozen=True, slots=True)
class Stored:
    """What the positions of all ranks contain."""

    claimed: Progress
    applied: Progress
    has_old_positions: bool


async def claimed(engine: Engine) -> Progress:
    """Return the offsets from which new batches start. Raises FailedPrecondition if a resize has lost some."""
    records, spec = await _records(engine), engine.model.spec
    resized = offsets.positions_in(one for one in records if one.key == OFFSETS_KEY)
    was_resized = any(one.kind and one.ranks != spec.ranks for one in offsets.positions_in(records))
    if was_resized and not any(one.ranks == spec.ranks for one in resized):
        cause = f"a client of release 0.12.0 has changed the ranks of model {spec.name!r}, and dropped newer offsets"
        raise FailedPrecondition(cause, f"restore the model from a backup, or {RESET}")
    return offsets.claimed(records)


async def applied(engine: Engine) -> tuple[Progress, Sequence[int]]:
    """Return the offsets of all complete pushes, and the number of those pushes for each rank."""
    records, steps = await _records(engine), await _steps(engine)
    return offsets.total(records, steps), steps


class Ledgers:
    """The ledgers of one source, as one rank sees them. Each call to the servers has the client's timeout."""

    def __init__(self, handle: Handle, rank: int, source: str) -> None:
        self._handle, self._engine, self._source = handle, handle.engine, source
        self.rank, self.ranks = rank, handle.engine.model.spec.ranks
        self._step = 0
        """The step of this rank's newest ledger. The servers would hide a later write with a lower step."""

    async def read(self) -> tuple[Stored, dict[int, Ledger]]:
        # A rank moves offsets from its position to its ledger, so the ledgers are read last.
        records, steps = await self._limited(_records(self._engine)), await self._limited(_steps(self._engine))
        ledgers = await self._limited(_records(self._engine, (FILES_KEY,)))
        self._step = max([self._step, *(one.step for one in ledgers if one.rank == self.rank)])
        has_old_positions = any(not one.kind for one in offsets.positions_in(records))
        stored = Stored(offsets.claimed(records), offsets.total(records, steps), has_old_positions)
        return stored, await run_in_thread(partial(ledgers_in, ledgers, self._source))

    async def write(self, ledger: Ledger, step: int) -> None:
        """Store a ledger that has only the offsets of pushes before `step`, so that a checkpoint can include it."""
        self._step = max(self._step, step)
        record = Record(FILES_KEY, self.rank, self._step, await run_in_thread(ledger.encoded))
        self._engine.lease.make_exclusive()
        await self._limited(self._engine.values.put(self._engine.lease, record))

    async def _limited(self, work: Coroutine[Any, Any, T]) -> T:
        budget = self._handle.calls.budget(None, f"the files of {self._handle.name!r}", self._engine.groups)
        return await within(budget, work, self._engine.values.why)


async def _steps(engine: Engine) -> Sequence[int]:
    spec = engine.model.spec
    if spec.mode.asynchronous:
        return clocks.lowest(one.clocks for one in (await engine.reader.block_states()).values())
    if engine.rank is None:
        return (min(one.version for one in (await engine.reader.block_states()).values()),) * spec.ranks
    return (engine.step,) * spec.ranks


async def _records(engine: Engine, keys: Sequence[str] = (POSITION_KEY, OFFSETS_KEY)) -> list[Record]:
    _, index = await engine.values.get(STEP_MAX)
    reads = (engine.values.get(STEP_MAX, one.key, one.rank) for one in index if one.key in keys)
    return [record for record, _ in await asyncio.gather(*reads) if record is not None]
