"""Tracks how current this node's replicas are, for linearizable and bounded-staleness reads (R3 bounded-reads).

A *confirmation* consists of a log index and a time. It guarantees that the replica's log, up to that index, contains
every write that was acknowledged before that time. A confirmation always comes from a Raft read index request, never
from heartbeats. The response reports how old its index may be. The confirmation's time is the time of the request minus
that age.

A linearizable read needs a confirmation that begins after the read has arrived. All reads that are waiting share the
next *round*, which sends one request per group, so that the requests to each peer share a frame. A round begins when
the previous one has ended (R9 shared-confirmations).

A bounded read reuses the last confirmation if it is recent enough. For example, suppose that a replica was confirmed
at 10.0 s and then loses its quorum. It serves reads with a staleness limit of 500 ms until 10.5 s, and rejects them
afterwards.

Times come from the event loop's clock, which is monotonic and keeps running while the process is suspended.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from dataclasses import field
from functools import partial

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, ReplicaId
from paramserver.consensus.runtime.interface import ReadOutcome, Refused
from paramserver.server.peers.groups import Groups

RETRY_AFTER_MS = 50
ROUND_S = 0.02
"""The next round waits at most this long, so that a lost message or a group without a quorum delays no other read."""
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


@dataclass(slots=True, eq=False)
class _Read:
    """A read that waits for the confirmations of `count` groups."""

    count: int
    done: asyncio.Future[None]
    outcomes: dict[GroupId, Confirmation | Refusal] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Round:
    """The reads of each group that the round has yet to confirm."""

    loop: asyncio.AbstractEventLoop
    reads: dict[GroupId, list[_Read]] = field(default_factory=dict)
    began_s: float = 0.0
    timer: asyncio.TimerHandle | None = None


class Freshness:
    """`post` schedules a function on the event loop, and sends the messages that the function causes together."""

    def __init__(self, groups: Groups, post: Callable[[Callable[[], None]], object] | None = None) -> None:
        self._groups = groups
        self._post = post
        self._last: dict[GroupId, Confirmation] = {}
        self._running: _Round | None = None
        self._next: _Round | None = None

    async def confirm(self, group: GroupId) -> Confirmation:
        """Confirm that the local state includes every write acknowledged before this call, or raise `Refusal`.

        The caller must set a deadline.
        """
        return (await self.confirm_all((group,)))[group]

    async def confirm_all(self, groups: Collection[GroupId]) -> dict[GroupId, Confirmation]:
        """Like `confirm`, but for one or more distinct groups in the same round."""
        joined = self._round_to_join()
        read = _Read(len(groups), joined.loop.create_future())
        for group in groups:
            joined.reads.setdefault(group, []).append(read)
        await read.done
        found = {}
        for group, outcome in read.outcomes.items():
            if isinstance(outcome, Refusal):
                raise outcome
            found[group] = outcome
        return found

    def _round_to_join(self) -> _Round:
        """Return a round that has not begun. A round in progress may miss a write that precedes the read."""
        if self._next is None:
            self._next = waiting = _Round(loop := asyncio.get_running_loop())
            if self._running is None:
                self._schedule(waiting)
            else:
                waiting.timer = loop.call_at(self._running.began_s + ROUND_S, self._schedule, waiting)
        return self._next

    def _schedule(self, waiting: _Round) -> None:
        self._running = None
        if waiting.timer is not None:
            waiting.timer.cancel()
        (self._post or waiting.loop.call_soon)(partial(self._begin, waiting))

    def _begin(self, begun: _Round) -> None:
        self._running, self._next, begun.began_s = begun, None, begun.loop.time()
        for group in tuple(begun.reads):
            if (hosted := self._groups.hosted.get(group)) is None:
                self._settle(begun, group, partial(self._groups.elsewhere, group))
            else:
                hosted.handle.read_index(partial(self._responded, begun, group, hosted.replica))

    def _responded(self, begun: _Round, group: GroupId, replica: ReplicaId, outcome: ReadOutcome) -> None:
        if isinstance(outcome, Refused):
            self._settle(begun, group, partial(self._refusal, group, outcome))
            return
        found = Confirmation(replica, outcome.index, begun.began_s - outcome.age_ms / 1000)
        known = self._last.get(group)
        if known is None or known.as_of_s < found.as_of_s or not self.holds(group, known):
            self._last[group] = found
        self._settle(begun, group, lambda: found)

    def _settle(self, begun: _Round, group: GroupId, outcome: Callable[[], Confirmation | Refusal]) -> None:
        """Give each of the group's reads an outcome. Reads must not share an exception, because they raise it."""
        for read in begun.reads.pop(group, ()):
            read.outcomes[group] = outcome()
            if len(read.outcomes) == read.count and not read.done.done():
                read.done.set_result(None)
        if begun is self._running and not begun.reads:
            self._running = None
            if self._next is not None:
                self._schedule(self._next)

    def last(self, group: GroupId) -> Confirmation | None:
        """Return the group's newest confirmation if it is still valid.

        From now on, it is valid only for the present state or a later one. A replica that is rebuilt from an older
        snapshot therefore needs a new confirmation, and its bounded reads never go back.
        """
        known = self._last.get(group)
        if known is None or (applied := self._applied(group, known)) < known.index:
            return None
        if applied > known.index:
            known = self._last[group] = Confirmation(known.replica, applied, known.as_of_s)
        return known

    async def within(self, group: GroupId, bounded_ms: int) -> Confirmation:
        """Confirm that the local state is at most `bounded_ms` old, or raise a `Refusal` that reports its age."""
        known = self.last(group)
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
        return self._applied(group, known) >= known.index

    def _applied(self, group: GroupId, known: Confirmation) -> int:
        """Return the applied index of the confirmed replica, or -1 if it was replaced or cannot be read."""
        hosted = self._groups.hosted.get(group)
        if hosted is None or hosted.replica != known.replica:
            return -1
        applied = hosted.handle.readable_index()
        return -1 if applied is None else applied

    def _refusal(self, group: GroupId, refused: Refused) -> Refusal:
        if refused.busy:
            message = f"node {self._groups.node}: {refused.reason or 'too many reads wait'}"
            return Refusal(Reason.BUSY, message, group=group, term=refused.term, retry_after_ms=RETRY_AFTER_MS)
        node, _ = self._groups.leader(group)
        hosted = self._groups.hosted.get(group)
        return Refusal(
            Reason.UNCONFIRMED,
            f"node {self._groups.node} cannot confirm that its state of group {group} is current: "
            + (refused.reason or "the group has no leader now"),
            hint=HINT,
            leader_address=self._groups.addresses.get(node, "") if node != self._groups.node else "",
            group=group,
            term=refused.term,
            retry_after_ms=RETRY_AFTER_MS,
            condition=Condition.RESTARTED if hosted is not None and not hosted.handle.has_had_leader else "",
            applied=0 if hosted is None else hosted.handle.readable_index() or 0,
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
