"""Holds the rank of this worker: claims it, renews its lease, and claims it again if the lease ended and no other
worker took the rank.

Invariants: a hello carries the lease epoch and view of the last claim, or newer ones if a server named them; a rank
that another worker holds is never taken from it. Data groups work without group 0, so when a renewal finds no leader
there it is only repeated. Must not know: streams, steps.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TypeVar

from paramserver.worker.cluster.catalogue import Catalogue, Description, RankGrant
from paramserver.worker.errors import (
    FailedPrecondition,
    NotFound,
    ParameterServerError,
    RankTaken,
    ResourceExhausted,
)
from paramserver.worker.transport.retry import JITTER, Backoff, BackoffOptions

RENEWALS_A_LEASE = 4
"""A renewal is sent each quarter of a lease, so three in a row may be lost."""
RENEW_MS_MAX = 10_000
BACKOFF = BackoffOptions(first_ms=50, most_ms=1000)
CLAIMS_MAX = 100
CLAIMS_IN_ORDER = 4
"""A worker first tries the lowest free rank this often, so that a few workers get consecutive ranks. After that it
chooses randomly among ever more ranks. Otherwise, n workers that start together would need n * n / 2 claims."""

T = TypeVar("T")


async def claim_free(catalogue: Catalogue, model: Description, claim: Callable[[int], Awaitable[T]]) -> T:
    """Claim a rank that nobody holds, if possible one that nobody ever held: a worker that stands still may come back
    to its own. Raises ResourceExhausted when there is none.

    The servers let a session take over its own rank, so calls of one client must avoid each other's choices."""
    for attempt in range(1, CLAIMS_MAX + 1):
        async with catalogue.choosing_rank:
            chosen = set(catalogue.chosen_ranks)  # The description may not yet show these as held.
            described = await catalogue.describe_again(model)
        free = [one for one in described.ranks if not one.held and (model.model, one.rank) not in chosen]
        if not free:
            raise ResourceExhausted(
                f"model {model.spec.name!r} has {len(described.ranks)} workers, which is its maximum",
                "a rank becomes free when its worker leaves or its lease expires",
            )
        free.sort(key=lambda one: one.lease_epoch)
        unused = [one for one in free if not one.lease_epoch]
        rank = JITTER.choice((unused or free)[: 16 ** max(0, attempt - CLAIMS_IN_ORDER)]).rank
        catalogue.chosen_ranks.add((model.model, rank))
        try:
            return await claim(rank)
        except RankTaken:
            continue  # somebody else was quicker
        finally:
            catalogue.chosen_ranks.discard((model.model, rank))
    raise ResourceExhausted("no rank was free", "try again")


class RankLease:
    """Call `claim()` first, then `start()`. On the event loop `changed` is called after the rank was claimed again, and
    `lost` with the error when another worker has it or the model is gone."""

    def __init__(
        self,
        catalogue: Catalogue,
        model: Description,
        rank: int,
        *,
        changed: Callable[[], None],
        lost: Callable[[ParameterServerError], None],
    ) -> None:
        self._catalogue = catalogue
        self._model = model
        self.rank = rank
        self._changed = changed
        self._lost = lost
        self._grant: RankGrant | None = None
        self._view = 0
        self.step = 0
        """The lowest version of all blocks when the rank was claimed last. Where ranks come and go, steps may have been
        made without this one; from then on they wait for it."""
        self._claiming = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def lease_epoch(self) -> int:
        return self._grant.lease_epoch if self._grant is not None else 0

    @property
    def view(self) -> int:
        return self._view

    async def claim(self) -> int:
        """Take the rank. Returns the lowest version of all blocks: the step to go on with (S7 restarted-rank). Raises
        RankTaken."""
        async with self._claiming:
            return await self._claim()

    async def reclaim(self, lease_epoch: int) -> None:
        """The lease of that epoch has ended, as a server says: take the rank again. Raises RankTaken if it was claimed
        since, even in this session: two processes with one session file would otherwise take it from each other for
        ever."""
        async with self._claiming:
            if self.lease_epoch != lease_epoch:
                return
            holder = (await self._catalogue.describe_again(self._model)).ranks[self.rank]
            if holder.held and holder.lease_epoch > lease_epoch:
                raise RankTaken(
                    f"rank {self.rank} was taken over by session {holder.session}",
                    "another process uses this session file, this process opened the model twice, or this worker "
                    "stalled for longer than its lease; use one handle per rank",
                    holder=f"session {holder.session}",
                )
            await self._claim()
            self._changed()

    async def claim_again(self) -> None:
        """Take the rank under a new lease epoch. The view changes, so all leaders drop their sums (S8 views)."""
        async with self._claiming:
            await self._claim()
            self._changed()

    async def _claim(self) -> int:
        grant = await self._catalogue.claim_rank(self._model, self.rank)
        self._grant = grant
        self._view = max(self._view, grant.view.number)
        self.step = grant.lowest_version
        return grant.lowest_version

    def learn_view(self, number: int) -> bool:
        """A server named its view of the model. Returns whether it is newer than the one known here."""
        if number <= self._view:
            return False
        self._view = number
        return True

    def start(self) -> None:
        self._task = asyncio.create_task(self._keep())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    async def release(self) -> None:
        """Free the rank for other workers at once."""
        if self._grant is not None:
            await self._catalogue.release_rank(self._model, self.rank, self._grant.lease_epoch)

    async def _keep(self) -> None:
        backoff = Backoff(BACKOFF)
        try:
            while True:
                lease_ms = self._grant.lease_ms if self._grant is not None else 0
                await asyncio.sleep(min(max(lease_ms, 100) / RENEWALS_A_LEASE, RENEW_MS_MAX) / 1000)
                epoch = self.lease_epoch
                try:
                    _, view = await self._catalogue.renew(self._model, rank=self.rank, lease_epoch=epoch)
                except (RankTaken, NotFound):
                    raise
                except FailedPrecondition:
                    # The lease ended while this process or the cluster was stopped. Take the rank again if it is free.
                    await self.reclaim(epoch)
                except ParameterServerError:
                    await asyncio.sleep(backoff.next_s())
                else:
                    backoff.reset()
                    self.learn_view(view.number)
        except ParameterServerError as error:
            self._lost(error)
