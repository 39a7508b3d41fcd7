"""Finds the record of tracked state from which a restarted rank resumes (S17 tracked-state)."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.model.spec import Mode, ModelSpec
from paramserver.wire.records import TRACKED_KEY, Record
from paramserver.worker.cluster.rank_values import RankValueCalls


class Found(NamedTuple):
    """The record to resume from, and the rank's own newest record. They differ only in elastic training."""

    record: Record | None
    own: Record | None


async def newest(values: RankValueCalls, spec: ModelSpec, rank: int, step: int) -> Found:
    """Return the newest records of a rank that continues at `step`."""
    own, _ = await values.get(step, TRACKED_KEY, rank)
    if spec.mode is Mode.ELASTIC and (own is None or own.step < step - 1):
        # The other ranks have continued without this rank. The newest record of any rank then serves for objects such
        # as a scheduler, and the rank's own record for its sources of batches.
        _, index = await values.get(step)
        other = max((one for one in index if one.key == TRACKED_KEY), key=lambda one: one.step, default=None)
        return Found(None if other is None else (await values.get(step, TRACKED_KEY, other.rank))[0], own)
    if own is None and step and spec.history:
        for one in (await values.get(step))[1]:
            if earlier_ranks(one):
                own, _ = await values.get(step, one.key, 0)
    return Found(own, own)


def earlier_ranks(record: Record) -> int:
    """Return the model's earlier number of ranks if the record precedes a `Change(ranks=)`, or else 0."""
    key, _, ranks = record.key.partition("/")
    return int(ranks or 0) if key == TRACKED_KEY else 0
