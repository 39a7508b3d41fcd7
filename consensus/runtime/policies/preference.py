"""Transfer the leadership of each group to its preferred leader, the first voter in its configuration.

This only balances load. It does not influence elections, and correctness does not depend on it (C6 planned-transfer).

A transfer starts once that preferred voter has been connected and caught up for long enough. A node transfers one group
at a time, and the waiting time doubles after each failed attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.interface import TransferOutcome, Transferred

CHECKS = 10
"""The number of times that the preferred voter is checked during `prefer_after_ms`."""
CHECK_MS_MAX = 1000
BACK_OFF_MAX = 5
"""The maximum number of times that the waiting time doubles."""


@dataclass(slots=True)
class _Watched:
    """A group that this node leads but whose preferred leader is on another node.

    The preferred voter has been connected and caught up since `well_since_ms`. `committed` is the commit index at the
    last check.
    """

    well_since_ms: int
    committed: int
    failures: int = 0
    applying: bool = False
    """Whether the preferred voter has a backlog of entries to apply, which would delay it from serving as leader."""


class Preference:
    """The leader balancer of one node. `groups` is the node's own mapping, so it always shows the current groups."""

    def __init__(
        self, groups: Mapping[GroupId, GroupHandle], *, prefer_after_ms: int, slower: Callable[[NodeId], bool]
    ) -> None:
        """Create the balancer.

        `prefer_after_ms` is how long the preferred voter must be connected and caught up. 0 disables transfers.
        `slower` returns whether a node cannot keep up, in which case leading would not help its groups.
        """
        self._groups = groups
        self._slower = slower
        self._prefer_after_ms = prefer_after_ms
        self._check_ms = min(CHECK_MS_MAX, max(1, prefer_after_ms // CHECKS))
        self._next_ms = 0
        self._watched: dict[GroupId, _Watched] = {}
        self._busy = False
        """Whether a transfer started by this object is still in progress."""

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
        """Update the status of one group. Return whether this node leads the group but is not its preferred leader."""
        core, preferred = handle.core, handle.prefers
        if core is None or not preferred:
            # Return before querying the core, because a node may have many groups and most of them are idle.
            return False
        status = core.status()
        watched = self._watched.get(handle.group)
        if watched is None:
            watched = self._watched[handle.group] = _Watched(now_ms, status.commit_index)
        # Under load, a follower always lacks the newest entries. It therefore counts as caught up if it has everything
        # that was committed at the previous check.
        caught_up = status.match.get(preferred, 0) >= watched.committed and status.ready_to_serve
        caught_up &= not self._slower(handle.node_of(preferred))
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

        handle.transfer(handle.prefers, done, cause="the preferred leader is ready")
