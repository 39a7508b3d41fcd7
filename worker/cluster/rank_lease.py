"""Claims a worker's rank, renews its lease, and reclaims the rank if the lease expires and the rank is still free.

Each claim of a rank gets a lease epoch, which is a number that increases with every claim. The servers record which
lease holds each rank. That record is called the view, and it is numbered too. When a worker opens a push stream, its
first message (the hello) carries the epoch of its latest claim and the newest view number that it knows.

A worker never takes a rank that another worker holds. If the metadata group (group 0) has no leader, renewals are
simply retried, because the data groups keep working without it.

Another worker may also have taken the rank and left again. Its pushes have then used the step numbers that this worker
would use next. A worker whose pushes are not interchangeable with those of others therefore never returns to such a
rank (S27 positions).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

from paramserver.errors import (
    FailedPrecondition,
    NotFound,
    ParameterServerError,
    RankTaken,
    ResourceExhausted,
)
from paramserver.wire.job_reports import WorkerReport
from paramserver.worker.cluster.catalogue import Catalogue, Description, RankGrant
from paramserver.worker.transport.retry import JITTER, Backoff, BackoffOptions

RENEWALS_A_LEASE = 4
"""The number of renewals per lease duration. The lease survives three consecutive lost renewals."""
RENEW_MS_MAX = 10_000
BACKOFF = BackoffOptions(first_ms=50, most_ms=1000)
CLAIMS_MAX = 100
CLAIMS_IN_ORDER = 4
"""For this many attempts, a worker tries the lowest free rank, so that a small job gets consecutive ranks.

It then chooses randomly among the first 16 free ranks, then among the first 256, and so on. Otherwise, n workers that
start together would need n * n / 2 claims.
"""


async def claim_free[T](catalogue: Catalogue, model: Description, claim: Callable[[int], Awaitable[T]]) -> T:
    """Claim a free rank. Raises ResourceExhausted if there is none.

    A rank that has never been held is preferred, because a stalled worker may return to its own rank.

    Concurrent calls of one client must choose different ranks. The servers would not catch a duplicate, because the
    calls share a session, and a session may claim a rank that it already holds.
    """
    for attempt in range(1, CLAIMS_MAX + 1):
        async with catalogue.choosing_rank:
            # Ranks that other calls of this client are claiming may still look free in the description.
            chosen = set(catalogue.chosen_ranks)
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
            continue  # Another worker claimed the rank first.
        finally:
            catalogue.chosen_ranks.discard((model.model, rank))
    raise ResourceExhausted(f"other workers claimed each of the {CLAIMS_MAX} ranks that this worker tried", "try again")


_kept: weakref.WeakKeyDictionary[RankLease, int] = weakref.WeakKeyDictionary()
"""The leases that clients have started to keep, each with its process. A forked child inherits its parent's entries."""


def is_kept_by_this_process(model: Description, rank: int) -> bool:
    """Return whether a client of this process renews a lease on that rank of a model with that name."""
    leases = (reference() for reference in _kept.keyrefs())  # This iterates over a copy, because threads may add some.
    return any(one and _kept.get(one) == os.getpid() and one.is_for(model, rank) for one in leases)


class RankLease:
    """The lease of one rank. Call `claim()` first, and then `start()`.

    Both callbacks run on the event loop. `changed` is called after the rank has been reclaimed. `lost` is called with
    the error if another worker has taken the rank or the model has been deleted.
    """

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
        """The lowest version of any block at the time of the latest claim.

        In elastic training, the model may have advanced without this rank. From this step on, the model waits for the
        rank.
        """
        self.highest_version = 0
        """The highest version of any block at that time."""
        self._exclusive = model.spec.mode.asynchronous
        self._had_successor = False
        self._restarts = 0
        self.reporting: Callable[[int], AbstractContextManager[WorkerReport | None]] = lambda _: (
            contextlib.nullcontext()
        )
        """Given the rank's restarts, provides the report for a renewal or the release, which runs in its block."""
        self._claiming = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def lease_epoch(self) -> int:
        return self._grant.lease_epoch if self._grant is not None else 0

    @property
    def view(self) -> int:
        return self._view

    def make_exclusive(self) -> None:
        """Raise RankTaken, now or at a later claim, if another worker has held the rank since the first claim."""
        self._exclusive = True
        self._check_successor()

    def _check_successor(self) -> None:
        if self._exclusive and self._had_successor:
            raise RankTaken(
                f"another worker held rank {self.rank} while this worker stalled for longer than its lease, so this "
                "worker's step and position are out of date",
                "restart this worker or open the model again, and continue from its step and position",
            )

    def _note_epoch(self, newest: int) -> None:
        """Compare the epoch of the rank's newest earlier lease with this worker's. Raises RankTaken."""
        if self._grant is not None and newest > self._grant.lease_epoch:
            self._had_successor = True
        self._check_successor()

    async def claim(self) -> int:
        """Claim the rank, and return the step at which to continue (S7 restarted-rank).

        That step is the lowest version of any block. Raises RankTaken if another session holds the rank.
        """
        async with self._claiming:
            return await self._claim()

    async def reclaim(self, lease_epoch: int) -> None:
        """Claim the rank again after a server has reported that the lease with `lease_epoch` expired.

        Raises RankTaken if a newer lease now holds the rank, even if that lease belongs to the same session. Without
        this rule, two processes that share a session file would take the rank from each other forever.
        """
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
            self._note_epoch(holder.lease_epoch)
            await self._claim()
            self._changed()

    async def claim_again(self) -> None:
        """Claim the rank under a new lease epoch.

        This changes the view, so all leaders drop the gradient sums that they are collecting (S8 views).
        """
        async with self._claiming:
            await self._claim()
            self._changed()

    async def _claim(self) -> int:
        grant = await self._catalogue.claim_rank(self._model, self.rank)
        self._note_epoch(grant.lease_epoch - 1)  # Each claim adds one to the epoch.
        if self._grant is None:
            self._restarts = grant.lease_epoch - 1
        self._grant = grant
        self._view = max(self._view, grant.view.number)
        self.step, self.highest_version = grant.lowest_version, grant.highest_version
        return grant.lowest_version

    def learn_view(self, number: int) -> bool:
        """Record a view number that a server reported. Return whether it is newer than the known view."""
        if number <= self._view:
            return False
        self._view = number
        return True

    def start(self) -> None:
        _kept[self] = os.getpid()
        self._task = asyncio.create_task(self._keep())

    def is_for(self, model: Description, rank: int) -> bool:
        return (self._model.spec.name, self.rank) == (model.spec.name, rank)

    async def close(self) -> None:
        _kept.pop(self, None)
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    async def release(self) -> None:
        """Release the rank, so that another worker can claim it immediately."""
        if self._grant is not None:
            with self.reporting(self._restarts) as report:
                await self._catalogue.release_rank(self._model, self.rank, self._grant.lease_epoch, report)

    async def _keep(self) -> None:
        backoff = Backoff(BACKOFF)
        try:
            while True:
                lease_ms = self._grant.lease_ms if self._grant is not None else 0
                await asyncio.sleep(min(max(lease_ms, 100) / RENEWALS_A_LEASE, RENEW_MS_MAX) / 1000)
                epoch = self.lease_epoch
                try:
                    with self.reporting(self._restarts) as report:
                        _, view = await self._catalogue.renew(
                            self._model, rank=self.rank, lease_epoch=epoch, report=report
                        )
                except RankTaken, NotFound:
                    raise
                except FailedPrecondition:
                    # The lease expired while this process or the cluster was stopped. Reclaim the rank if it is free.
                    await self.reclaim(epoch)
                except ParameterServerError:
                    await asyncio.sleep(backoff.next_s())
                else:
                    backoff.reset()
                    self.learn_view(view.number)
        except ParameterServerError as error:
            self._lost(error)
