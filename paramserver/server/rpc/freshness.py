"""Tracks how current this node's replicas are, for linearizable and bounded-staleness reads (R3 bounded-reads).

A *confirmation* consists of a log index and a time. It guarantees that the replica's log, up to that index, contains
every write that was acknowledged before that time. A confirmation always comes from a Raft read index request, never
from heartbeats. The response reports how old its index may be. The confirmation's time is the time of the request minus
that age.

A linearizable read always requests a new confirmation. A bounded read reuses the last confirmation if it is recent
enough. For example, suppose that a replica was confirmed at 10.0 s and then loses its quorum. It serves reads with a
staleness limit of 500 ms until 10.5 s, and rejects them afterwards.

Times come from the event loop's clock, which is monotonic and keeps running while the process is suspended.
"""

from __future__ import annotations

import asyncio
import math

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, ReplicaId
from paramserver.consensus.runtime.interface import Refused
from paramserver.server.rpc.futures import result_of
from paramserver.server.rpc.groups import Groups

RETRY_AFTER_MS = 50
HINT = "a majority of the group's nodes must be running and able to reach each other"


@dataclass(frozen=True, slots=True)
class Confirmation:
    """The replica's state up to `index` includes every write that was acknowledged before `as_of_s`."""

    replica: ReplicaId
    index: int
    as_of_s: float

    @property
    def age_ms(self) -> int:
        """An upper limit on the current staleness of the confirmed state."""
        return max(0, math.ceil((_now_s() - self.as_of_s) * 1000))


class Freshness:
    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._last: dict[GroupId, Confirmation] = {}

    async def confirm(self, group: GroupId) -> Confirmation:
        """Confirm that the local state includes every write acknowledged before this call, or raise `Refusal`.

        The caller must set a deadline.
        """
        hosted = self._groups.hosted.get(group)
        if hosted is None:
            raise self._groups.elsewhere(group)
        asked_s = _now_s()
        outcome = await result_of(hosted.handle.read_index)
        if isinstance(outcome, Refused):
            raise self._refusal(group, outcome)
        found = Confirmation(hosted.replica, outcome.index, asked_s - outcome.age_ms / 1000)
        known = self._last.get(group)
        if known is None or not self.holds(group, known) or known.as_of_s < found.as_of_s:
            self._last[group] = found
        return found

    async def within(self, group: GroupId, bounded_ms: int) -> Confirmation:
        """Confirm that the local state is at most `bounded_ms` old, or raise a `Refusal` that reports its age."""
        known = self._last.get(group)
        if known is not None and not self.holds(group, known):
            known = None
        if known is not None and known.age_ms <= bounded_ms:
            return known
        try:
            found = await self.confirm(group)
        except Refusal as refusal:
            if refusal.reason is not Reason.UNCONFIRMED:
                raise
            since = f"was last confirmed {known.age_ms} ms ago" if known is not None else "has never been confirmed"
            raise self._too_old(group, bounded_ms, f"{refusal.message}; its state {since}", HINT) from None
        if found.age_ms > bounded_ms:
            problem = f"node {self._groups.node} needed {found.age_ms} ms to confirm its state of group {group}"
            raise self._too_old(group, bounded_ms, problem, "allow more staleness, or use a linearizable read")
        return found

    def holds(self, group: GroupId, known: Confirmation) -> bool:
        """Return whether the confirmation is still valid.

        It becomes invalid if the replica, or the replica's state, is replaced after the confirmation was made.
        """
        hosted = self._groups.hosted.get(group)
        if hosted is None or hosted.replica != known.replica:
            return False
        status = hosted.handle.status()
        core = status.core
        return core is not None and not status.distrusted and core.applied_index >= known.index

    def _refusal(self, group: GroupId, refused: Refused) -> Refusal:
        if refused.busy:
            message = f"node {self._groups.node}: {refused.reason or 'too many reads wait'}"
            return Refusal(Reason.BUSY, message, group=group, term=refused.term, retry_after_ms=RETRY_AFTER_MS)
        node, _ = self._groups.leader(group)
        return Refusal(
            Reason.UNCONFIRMED,
            f"node {self._groups.node} cannot confirm that its state of group {group} is current: "
            + (refused.reason or "the group has no leader now"),
            hint=HINT,
            leader_address=self._groups.addresses.get(node, "") if node != self._groups.node else "",
            group=group,
            term=refused.term,
            retry_after_ms=RETRY_AFTER_MS,
        )

    @staticmethod
    def _too_old(group: GroupId, bounded_ms: int, problem: str, hint: str) -> Refusal:
        return Refusal(
            Reason.UNCONFIRMED,
            f"{problem}; the staleness limit is {bounded_ms} ms",
            field="bounded_ms",
            expected=f"state at most {bounded_ms} ms old",
            hint=hint,
            group=group,
            retry_after_ms=RETRY_AFTER_MS,
        )


def _now_s() -> float:
    """Return the time of the event loop's clock, which the simulator replaces."""
    return asyncio.get_running_loop().time()
