"""Decide how much time a replica's core is told has passed (C1 timing).

A *steady* replica has no timer that could expire before the next heartbeat. It is ticked only when heartbeats are due,
and before it handles an event.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.runtime.options import RuntimeOptions


class ReplicaTimer:
    """The time since one replica's last tick."""

    def __init__(self, now_ms: Callable[[], int], options: RuntimeOptions) -> None:
        self._now_ms = now_ms
        self._options = options
        self._ticked_ms = now_ms()
        self.steady = False
        self.heard = False
        """Whether a message has arrived since the node last detected a pause of its process."""

    def restart(self) -> None:
        self._ticked_ms = self._now_ms()

    def note_stall(self) -> None:
        """Record that the process was paused, and start tracking whether a message arrives after the pause."""
        self.heard = self.steady = False
        self.restart()

    def note_contact(self, *, leads: bool) -> None:
        """Record that another node has confirmed the group's leadership."""
        self.heard = True
        if self.steady and not leads:
            self.restart()  # The time before this contact was no silence.

    def take_before_event(self) -> int:
        """Return the time to count before an event, because it must not count for the timers that the event starts."""
        options, now_ms = self._options, self._now_ms()
        if (elapsed_ms := now_ms - self._ticked_ms) < options.tick_ms:
            return 0
        self._ticked_ms = now_ms
        if elapsed_ms > options.stall_ms:
            return 0  # After a pause, messages come before timers.
        return min(elapsed_ms, 2 * options.raft.heartbeat_ms)

    def take_for_tick(self, now_ms: int, paused_ms: int, *, leads: bool) -> int | None:
        """Return the time to count in the node's tick, or None if the core needs no tick.

        `paused_ms` is a pause of the process. It counts if no message has arrived since, except on a leader, whose
        followers had nothing to respond to.
        """
        elapsed_ms, config = now_ms - self._ticked_ms, self._options.raft
        if not leads:
            if self.steady and elapsed_ms <= config.heartbeat_ms:
                return None  # While its leader's node responds, a follower's core has no timer that could expire.
            elapsed_ms += 0 if self.heard else paused_ms
        self._ticked_ms = now_ms
        return min(elapsed_ms, config.election_timeout_ms)
