"""Slow a node's leaders down to the pace of their followers, so that any node can fail at any time (C9 bounded-lag).

While a follower's lag exceeds `burst_bytes`, the groups that this node leads admit one byte for every two bytes that
the follower stores. The lag therefore shrinks, whether the follower has a slower disk, has restarted or is new, and
training continues meanwhile. On a small volume, the groups admit less. Otherwise, the log after a snapshot would be
released before the follower had received that snapshot.

The follower's verdict decides whether the leaders wait for it at all. A follower that they do not wait for is *left
behind*.

Stopping until a follower has caught up would stall training at every restart. The limit for waiting is a ratio,
`--slowdown-max`, because operators can choose it without knowing the size of a model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.policies.followers import Followers, LedGroup
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.fitness import Verdict

EARNED_MAX, EARNED_MIN = 1 / 2, 1 / 16
"""The bytes that leaders admit per byte that a lagging follower stores, on an ample and on the smallest volume."""


class Pacing:
    """The pacing of one node."""

    def __init__(self, services: Services, followers: Followers, verdict_of: Callable[[NodeId], Verdict]) -> None:
        self._services = services
        self._followers = followers
        self._verdict_of = verdict_of
        self._credit_bytes: dict[NodeId, int] = {}
        """For each follower that the leaders wait for, the bytes that they may still admit."""
        self._turns: dict[GroupId, tuple[LedGroup, int]] = {}
        """The led groups in the order of their turns, each with the admitted bytes that have been charged."""
        self.active = False
        """Whether any group is paced, in which case every tick should take a sample."""

    def update(self, now_ms: int) -> None:
        """Admit the commands that the followers have earned. Call this after each sample."""
        self._follow_leadership()
        for led, _ in list(self._turns.values()):
            self._charge(led)
        if any(led.handle.queue.delayed for led, _ in self._turns.values()):
            for node, credit_bytes in self._credit_bytes.items():
                if credit_bytes <= 0:
                    self._followers.note_limiting(node, now_ms)
        self._credit()
        self._shorten_catch_ups()
        self._admit()

    def _follow_leadership(self) -> None:
        led_now = self._followers.led
        for group, (led, _) in list(self._turns.items()):
            if led_now.get(group) is not led:
                led.handle.queue.paced = False
                del self._turns[group]
        for group, led in led_now.items():
            self._turns.setdefault(group, (led, led.handle.queue.admitted_bytes))

    def _awaited(self, led: LedGroup) -> list[NodeId]:
        return [node for node in map(led.handle.node_of, led.positions) if node in self._credit_bytes]

    def _charge(self, led: LedGroup) -> None:
        """Charge the group's followers for the commands that it has admitted since the last call."""
        _, charged_bytes = self._turns[led.handle.group]
        admitted_bytes = led.handle.queue.admitted_bytes
        self._turns[led.handle.group] = led, admitted_bytes
        debt_max = self._services.options.burst_bytes
        for node in self._awaited(led):
            self._credit_bytes[node] = max(self._credit_bytes[node] - (admitted_bytes - charged_bytes), -debt_max)

    def _credit(self) -> None:
        """Choose the followers to wait for, and credit their progress. A follower starts with the full credit."""
        options = self._services.options
        earned = min(EARNED_MAX, max(EARNED_MIN, self._services.share.log_per_snapshot_byte / 2))
        before, self._credit_bytes = self._credit_bytes, {}
        for node, progress in self._followers.progress.items():
            if progress.lag_bytes > options.burst_bytes and options.slowdown_max > 1 and self._verdict_of(node).awaited:
                credit_bytes = before.get(node, options.burst_bytes) + int(progress.stored_bytes * earned)
                self._credit_bytes[node] = min(credit_bytes, options.burst_bytes)

    def _shorten_catch_ups(self) -> None:
        """Start a snapshot where an awaited follower would catch up sooner from that than from the log."""
        for led, _ in self._turns.values() if self._credit_bytes else ():
            status, above = led.core.status(), led.core.bytes_above
            for replica, (index, _) in led.positions.items():
                if led.handle.node_of(replica) in self._credit_bytes and index >= status.first_index - 1:
                    led.snapshots.shorten_catch_up(above(index) - above(status.commit_index))

    def _admit(self) -> None:
        """Admit delayed commands while the followers have credit. The groups take turns."""
        turns = deque(led for led, _ in self._turns.values())
        self.active = False
        while turns:
            led = turns.popleft()
            group, queue = led.handle.group, led.handle.queue
            awaited = [] if led.handle.transferring else self._awaited(led)
            queue.paced = bool(awaited)
            self.active |= queue.paced
            if all(self._credit_bytes[node] > 0 for node in awaited) and queue.admit_next(led.core):
                self._charge(led)
                turns.append(led)
                self._turns[group] = self._turns.pop(group)
