"""The client's side of locks and barriers. It runs on the client's event loop.

A lock's holder measures its lease from the moment at which it *sent* the last successful renewal. The leader measures
the lease from the moment at which that renewal *arrived*. The holder therefore gives up the lock before the servers can
grant it again (L2 holder-knows-first).

For example, a renewal of a 10 s lease is sent at 0 s and arrives at 0.2 s. The holder relies on the lock until 9.5 s
(see TRUSTED), and the leader does not grant it to another client before 10.2 s.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from typing import Any

from paramserver.errors import (
    Cancelled,
    DeadlineExceeded,
    FailedPrecondition,
    ParameterServerError,
)
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.transport.network import Method

log = logging.getLogger("paramserver")

RENEWALS_PER_LEASE = 4
TRUSTED = 0.95
"""The fraction of a lease that a holder relies on. The remainder allows for clocks that run at different rates."""
SLOW_RENEWALS_MAX = 5
"""A waiter gives up after this many consecutive slow renewals. Such a waiter could never hold the lock, and it would
block the waiters behind it if it stayed in the queue.
"""
POLL_MS = 1000
RELEASE_S = 30.0
"""How long an abandoned claim keeps trying to notify the servers. After that, the servers wait for its lease to expire.
"""


async def list_locks(catalogue: Catalogue) -> pb.ListLocksResponse:
    response: pb.ListLocksResponse = await catalogue._call(Method.LIST_LOCKS, pb.ListLocksRequest())
    return response


class Claim:
    """One acquisition of a lock, from joining the queue until the release.

    A `lease_ms` of 0 selects the servers' default. If another client still holds the lock after `patience_s`, the claim
    sets `busy` and fails with `DeadlineExceeded`.

    A background task does all the work and cleans up, so the caller can give up at any time without leaving an entry in
    the queue. Any thread may read the attributes and call `remaining_s`.
    """

    def __init__(self, catalogue: Catalogue, name: str, lease_ms: int, *, patience_s: float = math.inf) -> None:
        self._catalogue = catalogue
        self._name = name
        self._asked_ms = lease_ms
        self._patience_s = patience_s
        self._give_up_s = math.inf
        self._slow_renewals = 0
        self._until_s = 0.0
        self._abandoned = False
        self._decided = asyncio.Event()
        self._error: ParameterServerError | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._limit: asyncio.Timeout | None = None
        self.task: asyncio.Task[None] | None = None
        self.token = 0
        self.busy = False
        self.lease_s = 0.0
        self.queued_behind = ""
        """A description of the current holder while this claim is waiting."""
        self.lost = ""
        """Why the lock was lost."""

    def remaining_s(self) -> float:
        """Return how long the lock is guaranteed to be held without another renewal, or 0 if it is not held."""
        if self.task is None or self._abandoned or self.lost or self.task.done():
            return 0.0
        return max(0.0, self._until_s - self.task.get_loop().time())

    def why(self) -> str:
        return self._catalogue.problem or self.queued_behind

    async def granted(self) -> None:
        """Wait for the lock. If this call is cancelled, the claim stays in the queue until `abandon` is called."""
        if self.task is None:
            self.task = asyncio.create_task(self._run(), name=f"lock {self._name}")
        await self._decided.wait()
        if self._error is not None:
            raise self._error
        if not self._until_s:
            raise Cancelled(f"acquiring lock {self._name!r} was cancelled", "the client was closed while it waited")

    def abandon(self) -> None:
        """Give up the lock or the place in its queue. `task` finishes once the servers have been notified."""
        self._abandoned = True
        if self._keeping is not None:
            self._keeping.cancel()
        if self._limit is not None and self._limit.when() is None:
            self._limit.reschedule(asyncio.get_running_loop().time() + RELEASE_S)

    async def release(self) -> None:
        self.abandon()
        if self.task is not None:
            await asyncio.wait([self.task])

    async def _run(self) -> None:
        try:
            with contextlib.suppress(ParameterServerError, TimeoutError):
                async with asyncio.timeout(None) as self._limit:
                    await self._wait_and_hold()
                    self._decided.set()
                    self.abandon()
                    if self.token:
                        secret = self._catalogue._session.secret
                        request = pb.ReleaseLockRequest(name=self._name, token=self.token, secret=secret)
                        await self._catalogue._call(Method.RELEASE_LOCK, request)
        finally:
            self._limit = None
            self._decided.set()

    async def _wait_and_hold(self) -> None:
        self._give_up_s = asyncio.get_running_loop().time() + self._patience_s
        try:
            # A waiter whose lease expires joins the queue again.
            while not self._abandoned and not self._decided.is_set():
                await self._join()
                if not self._abandoned:
                    self._keeping = asyncio.create_task(self._keep(), name=f"lease of lock {self._name}")
                    await asyncio.wait([self._keeping])
                    if not self._keeping.cancelled():
                        self._keeping.result()
        except ParameterServerError as error:
            self._error = error

    async def _join(self) -> None:
        request = pb.AcquireLockRequest(name=self._name, lease_ms=self._asked_ms, if_free=not self._patience_s)
        response = await self._catalogue._command(Method.ACQUIRE_LOCK, request)
        self.token = response.token
        if not self.token:
            self.queued_behind = f"held by {response.holder or 'another client'}"
            raise self._not_free()

    def _not_free(self) -> DeadlineExceeded:
        self.busy = True
        return DeadlineExceeded(f"lock {self._name!r} is not free", why=self.queued_behind)

    def _too_slow(self) -> None:
        """Count a renewal that took so long that the claim could not take the lock, or lost its place in the queue."""
        lease = f"the lease of {self.lease_s:g} s" if self.lease_s else "the lease"
        self.queued_behind = f"a renewal takes more than half of {lease}"
        self._slow_renewals += 1
        if self._slow_renewals >= SLOW_RENEWALS_MAX:
            raise FailedPrecondition(
                f"lock {self._name!r} cannot be held: {SLOW_RENEWALS_MAX} renewals each took more than half of {lease}",
                "choose a lease of at least four round trips to the servers (lease=, or --ttl)",
            )

    async def _keep(self) -> None:
        now_s, wait_ms = asyncio.get_running_loop().time, 0
        while True:
            sent_s = now_s()
            response = await self._renew(wait_ms)
            if not response.place:
                self._too_slow()
                return
            self.lease_s = response.lease_ms / 1000
            fast = now_s() - sent_s < self.lease_s / 2
            if response.place == 1:
                if fast:
                    break
                # This claim is first in the queue, but the renewal took at least half of the lease. The lease could
                # expire before the next renewal returns, so renew again before taking the lock.
                self._too_slow()
                continue
            self._slow_renewals = 0 if fast else self._slow_renewals
            self.queued_behind = f"held by {response.holder}; this client is waiter {response.place - 1}"
            if (left_s := self._give_up_s - now_s()) <= 0:
                raise self._not_free()
            wait_ms = math.ceil(min(POLL_MS, response.lease_ms // RENEWALS_PER_LEASE, 1000 * left_s))
        self._until_s = sent_s + TRUSTED * self.lease_s
        self._decided.set()
        self.lost = await self._hold(sent_s)
        log.warning("lock %r was lost, and token %d is stale: %s", self._name, self.token, self.lost)

    async def _hold(self, sent_s: float) -> str:
        """Renew the lease until the lock is lost, and return the reason."""
        now_s = asyncio.get_running_loop().time
        try:
            while True:
                async with asyncio.timeout_at(self._until_s):
                    await asyncio.sleep(sent_s + self.lease_s / RENEWALS_PER_LEASE - now_s())
                    sent_s = now_s()
                    response = await self._renew(0)
                if not response.place or not self.remaining_s():
                    return self.expiry()
                self._until_s = sent_s + TRUSTED * self.lease_s
        except TimeoutError:
            return self.expiry()
        except ParameterServerError as error:
            return f"its renewal was rejected: {error.cause}"

    def expiry(self) -> str:
        cause = self._catalogue.problem or "this process was paused, or the servers did not respond"
        return f"its lease of {self.lease_s:g} s was not renewed in time ({cause})"

    async def _renew(self, wait_ms: int) -> Any:
        secret = self._catalogue._session.secret
        request = pb.RenewLockRequest(name=self._name, token=self.token, secret=secret, wait_ms=wait_ms)
        return await self._catalogue._call(Method.RENEW_LOCK, request)


class Party:
    """One participant's wait at a barrier. `party` holds random bytes that identify the participant."""

    def __init__(self, catalogue: Catalogue, name: str, *, parties: int, step: int, party: bytes, job: int = 0) -> None:
        """`job` is the ID of the newest model that the participant trains, or of its origin (L5 one-job)."""
        self._catalogue = catalogue
        self._request = pb.ArriveRequest(
            name=name, step=step, parties=parties, party=party, client=catalogue._name, job=job
        )
        self._waiting = ""

    def why(self) -> str:
        return self._catalogue.problem or self._waiting

    async def wait(self) -> bool:
        """Wait until all parties have arrived. Return False if the barrier had already opened before this call."""
        request = self._request
        while not (response := await self._catalogue._call(Method.ARRIVE, request)).passed:
            request.roll, request.wait_ms = response.roll, POLL_MS
            self._waiting = f"{response.arrived} of {request.parties} parties have arrived: {response.clients}"
        return bool(request.roll)

    async def adopt(self, job: int) -> None:
        """Report the job of a participant that passed the barrier before it had a model."""
        self._request.job, self._request.adopts = job, True
        await self._catalogue._call(Method.ARRIVE, self._request)
