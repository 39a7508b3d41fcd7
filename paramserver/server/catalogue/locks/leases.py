"""Tracks the leases of lock holders and waiters, on the leader of the metadata group (L2 holder-knows-first).

A claim is a client's place in a lock's queue. Its lease starts when this leader first sees the claim, and restarts with
each renewal. Renewals are not written to the Raft log.

After a successful renewal, the holder assumes that it has the lock for another lease period. A deposed leader could not
guarantee that, so the leader confirms its leadership with a quorum before each renewal. Nor can the leader guarantee it
after proposing the end of the claim, so it rejects renewals from then on.

These leases are separate from those of ranks. A rank's renewal needs no quorum, because every push is checked.
"""

from __future__ import annotations

import hmac
import logging
from collections.abc import Callable

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.locks.interface import LockLeader, Waiters
from paramserver.server.catalogue.locks.records import EndClaim, Locks, QueueEntry

log = logging.getLogger(__name__)


class LockLeases:
    def __init__(self, leader: LockLeader, state: Callable[[], Locks]) -> None:
        self._leader = leader
        self._state = state
        self._renewed_ms: dict[int, int] = {}
        """The time of each claim's last renewal, by fencing token."""
        self._ending: set[int] = set()
        self.waiting = Waiters()

    def deposed(self) -> None:
        self._renewed_ms, self._ending = {}, set()
        self.waiting.wake(everybody=True)

    async def renew(self, name: str, token: int, secret_digest: bytes, wait_ms: int) -> tuple[QueueEntry, ...]:
        """Renew the lease, and wait up to `wait_ms` for the lock.

        Returns the queue up to and including this claim, or an empty tuple if the claim has ended. Raises `Refusal`.
        """
        await self._leader.confirmed()
        self._leader.require_leadership()
        if self._own(name, token, secret_digest) is None or token in self._ending:
            return ()
        self._renewed_ms[token] = self._leader.now_ms()

        def decided() -> bool:
            holder = self._state().holder(name)
            return holder is None or holder.token >= token

        await self.waiting.until(decided, wait_ms)
        queue = tuple(one for one in self._state().queues.get(name, ()) if one.token <= token)
        return queue if queue and queue[-1].token == token else ()

    async def release(self, name: str, token: int, secret_digest: bytes) -> None:
        """End the claim if it still exists. Raises `Refusal`."""
        await self._leader.confirmed()
        if self._own(name, token, secret_digest) is not None:
            await self._leader.commit(EndClaim(name, token))

    def ends_in_ms(self, claim: QueueEntry) -> int:
        now_ms = self._leader.now_ms()
        return max(0, self._renewed_ms.get(claim.token, now_ms) + claim.lease_ms - now_ms)

    async def expire_due(self) -> None:
        """Propose the end of every claim whose lease has expired. The leader calls this periodically."""
        claims, now_ms = list(self._state().claims()), self._leader.now_ms()
        self._renewed_ms = {one.token: self._renewed_ms.get(one.token, now_ms) for one in claims}
        self._ending.intersection_update(self._renewed_ms)
        for claim in claims:
            if self.ends_in_ms(claim):
                continue
            self._ending.add(claim.token)
            try:
                await self._leader.commit(EndClaim(claim.name, claim.token))
            except Refusal:
                return  # The next call or the next leader retries.
            log.info("lock %r: the lease of %s expired, token %d", claim.name, claim.client, claim.token)

    def _own(self, name: str, token: int, secret_digest: bytes) -> QueueEntry | None:
        claim = self._state().claim(name, token)
        if claim is not None and not hmac.compare_digest(claim.secret_digest, secret_digest):
            raise Refusal(Reason.WRONG_SECRET, f"token {token} of lock {name!r} belongs to another client")
        return claim
