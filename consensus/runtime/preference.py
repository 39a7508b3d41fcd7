"""Moves leadership to the replica that the configuration prefers, its first voter (C6 planned-transfer).

Owns: since when the preferred voter of each group led here has been fit to lead, and when the next transfer may be
tried. Invariants: a node hands over one group at a time; after a failed try comes a pause that doubles each time;
elections are not influenced. This only spreads load, and nothing depends on it. Must not know: why the configuration
has that order.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.runtime.group import GroupHandle
from paramserver.consensus.runtime.interface import TransferOutcome, Transferred

CHECKS = 10
"""How often the preferred voter is checked during the time in which it must be fit to lead."""
CHECK_MS_MAX = 1000
BACK_OFF_MAX = 5
"""The pause after a failed try doubles at most this often."""


@dataclass(slots=True)
class _Watched:
    """A group that is led here and prefers another leader. `committed`: the commit index at the last check."""

    well_since_ms: int
    committed: int
    failures: int = 0
    applying: bool = False
    """The preferred voter has a backlog to apply. As the leader it would serve nothing until it had finished."""


class Preference:
    """Watches the groups of one node, which owns `groups`. Time comes with `tick`."""

    def __init__(self, groups: Mapping[GroupId, GroupHandle], *, prefer_after_ms: int) -> None:
        """`prefer_after_ms`: how long the preferred voter must have been connected and caught up; 0: never hand
        over."""
        self._groups = groups
        self._prefer_after_ms = prefer_after_ms
        self._check_ms = min(CHECK_MS_MAX, max(1, prefer_after_ms // CHECKS))
        self._next_ms = 0
        self._watched: dict[GroupId, _Watched] = {}
        self._busy = False
        """A transfer that was begun here has no outcome yet."""

    def tick(self, now_ms: int) -> None:
        if not self._prefer_after_ms or now_ms < self._next_ms:
            return
        self._next_ms = now_ms + self._check_ms
        led = [handle for handle in self._groups.values() if self._look(handle, now_ms)]
        for group in self._watched.keys() - {handle.group for handle in led}:
            del self._watched[group]
        if self._busy:
            return
        for handle in led:
            watched = self._watched[handle.group]
            pause_ms = self._prefer_after_ms << min(watched.failures, BACK_OFF_MAX)
            if now_ms - watched.well_since_ms >= pause_ms and not watched.applying:
                self._hand_over(handle, watched, now_ms)
                return

    def _look(self, handle: GroupHandle, now_ms: int) -> bool:
        """Check one group. False if it is not led here, or led by the replica that it prefers."""
        core, preferred = handle.core, handle.prefers
        if core is None or not preferred:
            return False  # The core is not asked, because there may be many groups, most of them asleep.
        status = core.status()
        watched = self._watched.get(handle.group)
        if watched is None:
            watched = self._watched[handle.group] = _Watched(now_ms, status.commit_index)
        # Under load the preferred voter always lacks the entries in flight, so it must only hold what was committed at
        # the last check.
        caught_up = status.match.get(preferred, 0) >= watched.committed and status.ready_to_serve
        applied = status.match.get(preferred, 0) - status.unapplied.get(preferred, 0)
        watched.applying = applied < watched.committed and not status.quiesced
        watched.committed = status.commit_index
        if not caught_up or (core.transfer_problem(preferred) and not status.transferee):
            watched.well_since_ms = now_ms
        return True

    def _hand_over(self, handle: GroupHandle, watched: _Watched, now_ms: int) -> None:
        if handle.core is None or handle.core.status().transferee:
            return
        self._busy = True

        def done(outcome: TransferOutcome) -> None:
            self._busy = False
            if not isinstance(outcome, Transferred):
                watched.failures += 1
                watched.well_since_ms = now_ms

        handle.transfer(handle.prefers, done)
