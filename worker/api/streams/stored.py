"""Reads the offsets that the ranks of a model have stored."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from paramserver.model import clocks
from paramserver.model.spec import STEP_MAX
from paramserver.wire import offsets
from paramserver.wire.offsets import OFFSETS_KEY, Progress
from paramserver.wire.records import POSITION_KEY, Record
from paramserver.worker.push.engine import Engine


async def claimed(engine: Engine) -> Progress:
    """Return the offsets from which new batches start.

    They include interrupted batches, because the rank that began such a batch completes it, even if a change of the
    number of ranks has given the partition to another rank.
    """
    return offsets.merged(one for record in await _records(engine) for one in offsets.before_and_after(record))


async def applied(engine: Engine) -> tuple[Progress, Sequence[int]]:
    """Return the offsets of all complete pushes, and the number of those pushes for each rank."""
    records, spec = await _records(engine), engine.model.spec
    if spec.mode.asynchronous:
        steps = clocks.lowest(one.clocks for one in (await engine.reader.block_states()).values())
    elif engine.rank is None:
        steps = (min(one.version for one in (await engine.reader.block_states()).values()),) * spec.ranks
    else:
        steps = (engine.step,) * spec.ranks
    return offsets.total(records, steps), steps


async def _records(engine: Engine) -> list[Record]:
    _, index = await engine.values.get(STEP_MAX)
    reads = (engine.values.get(STEP_MAX, one.key, one.rank) for one in index if one.key in (POSITION_KEY, OFFSETS_KEY))
    return [record for record, _ in await asyncio.gather(*reads) if record is not None]
