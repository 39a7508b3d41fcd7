"""Knows how new the state of this node's replicas is, for linearizable and bounded reads (R3 bounded-reads).

Owns the last confirmation of each group: at a certain time of this node's clock, the state up to an index held
everything that had been acknowledged. Invariants: a confirmation comes from a read index, never from heartbeats; its
time is that of the request, less the age that the answer carries. A linearizable read always asks for a new
confirmation. A bounded read uses the last one while that is new enough, so without a quorum it is answered until its
bound has passed, and refused afterwards. Must not know: blocks, gRPC.

The clock is the event loop's, which is monotonic and goes on while the process is stopped.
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
    """The replica's state up to `index` held everything that was acknowledged at `as_of_s`."""

    replica: ReplicaId
    index: int
    as_of_s: float

    @property
    def age_ms(self) -> int:
        """Of that state, at most, now."""
        return max(0, math.ceil((_now_s() - self.as_of_s) * 1000))


class Freshness:
    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self._last: dict[GroupId, Confirmation] = {}

    async def confirm(self, group: GroupId) -> Confirmation:
        """Confirm that the state applied here holds everything acknowledged before this call. Raises `Refusal`. The
        caller sets a deadline."""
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
        """Confirm that the state applied here is at most `bounded_ms` old. Raises a `Refusal` that says how old it may
        be."""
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
        """Whether the confirmation still holds: the replica or its state may have been replaced."""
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
    """By the event loop's clock, which the simulator replaces."""
    return asyncio.get_running_loop().time()
