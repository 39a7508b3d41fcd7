"""Chooses the rank for `rank="any"`, so that a restarted worker continues its own steps (Y6 same-rank).

The worker prefers the rank that its session file records, and then the rank that `paramserver launch` gave it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Sequence

from paramserver.common.listing import listed
from paramserver.errors import RankTaken
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.rank_lease import claim_free, is_kept_by_this_process
from paramserver.worker.transport.retry import Backoff, BackoffOptions

log = logging.getLogger("paramserver")

BACKOFF = BackoffOptions(first_ms=125, most_ms=250)

Claim = Callable[[int], Awaitable[None]]


async def claim_any(
    catalogue: Catalogue, model: Description, claim: Claim, before: int | None, launched: int | None
) -> None:
    """Claim the rank `before`, or else `launched`, or else a free one. Raises ResourceExhausted."""
    if before is not None and before < model.spec.ranks:
        with contextlib.suppress(RankTaken):
            return await claim(before)
    if launched is not None and launched < model.spec.ranks and not is_kept_by_this_process(model, launched):
        with contextlib.suppress(RankTaken):
            return await _claim_unless_alive(claim, launched)
    return await claim_free(catalogue, model, claim)


async def _claim_unless_alive(claim: Claim, rank: int) -> None:
    """Wait for the lease of a dead holder to end. Raises RankTaken if the holder renews it."""
    left_ms, extensions = math.inf, 0
    backoff = Backoff(BACKOFF)
    while True:
        try:
            return await claim(rank)
        except RankTaken as taken:
            # An election extends a dead holder's lease once, so only a second extension proves a renewal.
            left_ms, extensions = taken.lease_ends_ms, extensions + (taken.lease_ends_ms > left_ms)
            if extensions > 1:
                raise
        await asyncio.sleep(backoff.next_s())


def report(
    model: Description, rank: int, before: int | None, launched: int | None, clocks: Sequence[int], *, has_session: bool
) -> None:
    """Warn if the rank is not the launcher's, or if it begins while the user may have meant to resume another.

    `clocks` holds the pushes of each rank in an asynchronous model, and is empty otherwise.
    """
    name, used = model.spec.name, [other for other, clock in enumerate(clocks) if clock]
    if launched is not None and launched != rank:
        message = "the launcher's rank %d is rank %d of model %r, because %s"
        why = "its session file records that" if rank == before else "its own rank is not available"
        log.warning(message, launched, rank, name, why)
    if rank in (before, launched) or rank in used:
        return
    # A worker with a session file is new on purpose, unless an earlier worker is missing.
    if earlier := [other for other in used if not (has_session and model.ranks[other].held)]:
        log.warning(
            "this worker begins the new rank %d of model %r at step 0, and other ranks have pushed already: %s. To "
            "resume one instead, pass it as rank=, or always start with `paramserver launch` or the same session file",
            rank,
            name,
            listed(earlier, ", "),
        )
