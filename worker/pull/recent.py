"""Pulls recent weights, whose blocks may differ in version, and marks pulled weights with their versions."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from paramserver.model import clocks
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.puller import PulledBlock, Puller, PullTarget

AGAIN_MAX = 8
"""If training is faster than a pull, some blocks end up more than one version behind the newest block that was pulled.
The pull reads those blocks again, at most this many times.
"""


async def pull_recent[Arrived: Target](
    puller: Puller, want: PullTarget, tensors: Arrived, blocks: Collection[int] | None
) -> Arrived | None:
    """Pull blocks that satisfy `want` into `tensors`. Return None if no block is newer than `want.newer_than`."""
    got = await puller.pull(want, tensors.flat, blocks)
    stale = [block for block, one in got.items() if not one.fresh]
    if len(stale) == len(got):
        return None
    if stale:
        got |= await puller.pull(replace(want, newer_than=None), tensors.flat, stale)
    for _ in range(AGAIN_MAX):
        newest = max(got.values()).version
        behind = [block for block, one in got.items() if one.version < newest - 1]
        if not behind:
            break
        again = replace(want, newer_than=None, min_version=newest - 1)
        got |= await puller.pull(again, tensors.flat, behind)
    return mark(tensors, got)


def mark[Arrived: Target](tensors: Arrived, got: dict[int, PulledBlock]) -> Arrived:
    tensors.versions = tuple(got[block].version for block in sorted(got))
    tensors.version = min(tensors.versions)
    tensors.clocks = clocks.lowest(one.clocks for one in got.values())
    tensors.age_ms = max(one.age_ms for one in got.values())
    tensors.confirmed = all(one.confirmed for one in got.values())
    return tensors
