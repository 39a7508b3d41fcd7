"""Pulls the newest version that all blocks of a model have, for a reader without a rank (S6 two-versions).

During a step, some blocks may be at version 8 while others are still at version 7. The reader then waits for the
remaining blocks to reach version 8. If the step stalls, it reads version 7, which all blocks still keep.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from paramserver.errors import Gone
from paramserver.numerics.codecs import Values
from paramserver.worker.concurrency.tasks import first_of
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.puller import PulledBlock, Puller, PullTarget
from paramserver.worker.types.consistency import Consistency

STALL_S = 2.0
"""If a partly applied step makes no progress for this long, the reader gets the last complete version."""


class NewestPuller:
    """Pulls the newest complete version for one model handle."""

    def __init__(self, puller: Puller) -> None:
        self._puller = puller
        self._unfinished = 0
        """If the last pull found a stalled step, the version that the step was producing. Otherwise 0."""

    async def pull(
        self,
        target: Values | HeldBlocks,
        least: int,
        consistency: Consistency,
        newer_than: int | None,
        blocks: Collection[int] | None,
    ) -> dict[int, PulledBlock] | None:
        """Fill `target` with one version, at least `least`. Return None if there is none above `newer_than`."""
        if self._unfinished and newer_than is not None:
            # The last step stalled. Check the versions first. Otherwise, every poll would again download the blocks
            # that this step has already updated.
            if min((await self._puller.versions(blocks, consistency)).values()) <= newer_than:
                return None
        while True:
            got = await self._puller.pull(PullTarget(None, least, consistency, newer_than), target, blocks)
            if not any(one.fresh for one in got.values()):
                return None
            newest = max(got.values()).version
            behind = {block: one.version for block, one in got.items() if one.version < newest}
            least = max(least, min(got.values()).version)
            try:
                if not behind:
                    rest: dict[int, PulledBlock] | None = {}
                else:
                    rest = await first_of(
                        self._puller.pull(PullTarget(newest), target, behind), self._until_stalled(behind, newest)
                    )
                self._unfinished = newest if rest is None else 0
                if rest is not None:
                    return got | rest
                if newer_than is not None and newest - 1 <= newer_than:
                    return None
                older = await self._puller.pull(PullTarget(newest - 1), target, blocks)
                # An exact version needs no confirmation, but its choice rests on the first pull.
                return {
                    block: one._replace(age_ms=got[block].age_ms, confirmed=got[block].confirmed)
                    for block, one in older.items()
                }
            except Gone:
                continue  # Training has advanced, and the servers no longer keep that version.

    async def _until_stalled(self, behind: dict[int, int], newest: int) -> None:
        """Return when the step has stalled: no block in `behind` advances, and at least one is still below `newest`."""
        known = newest == self._unfinished
        while True:
            await asyncio.sleep(0 if known else STALL_S)
            before, behind, known = behind, await self._puller.versions(behind), False
            if behind == before and min(behind.values()) < newest:
                return
