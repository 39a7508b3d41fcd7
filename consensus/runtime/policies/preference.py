"""Transfer the leadership of each group to its preferred leader, and away from a node that should not lead.

This does not influence elections, and correctness does not depend on it (C6 planned-transfer).

The preferred leader is the first voter in the group's configuration. A transfer starts once that voter has been fit,
connected and caught up for long enough. A node transfers one group at a time, and the waiting time doubles after each
failed attempt.

If its verdict says so, a node transfers all its groups at once to voters that can do better. If there are none, because
every disk is full for example, it keeps them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.interface import TransferOutcome, Transferred
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.fitness import State, Verdict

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
    fit: bool = False


class Preference:
    """The leader balancer of one node. `groups` is the node's own mapping, so it always shows the current groups."""

    def __init__(
        self, services: Services, groups: Mapping[GroupId, GroupHandle], verdict_of: Callable[[NodeId], Verdict]
    ) -> None:
        self._services = services
        self._groups = groups
        self._verdict_of = verdict_of
        self._prefer_after_ms = services.options.prefer_after_ms
        self._check_ms = min(CHECK_MS_MAX, max(1, self._prefer_after_ms // CHECKS))
        self._next_retreat_ms = 0
        self._next_ms = 0
        self._watched: dict[GroupId, _Watched] = {}
        self._busy = False
        """Whether a transfer started by this object is still in progress."""

    def tick(self, now_ms: int) -> None:
        verdict = self._verdict_of(self._services.node)
        if verdict.gives_up_leadership:
            self._watched.clear()
            self._retreat(verdict, now_ms)
        else:
            self._balance(now_ms)

    def _retreat(self, verdict: Verdict, now_ms: int) -> None:
        if now_ms < self._next_retreat_ms:
            return
        self._next_retreat_ms = now_ms + self._services.options.raft.election_timeout_ms
        cause = verdict.describe() if verdict.state is State.UNFIT else "it is or recently was too slow to lead"
        for handle in list(self._groups.values()):
            if handle.leads and not handle.transferring and (successor := self._successor(handle, verdict)):
                handle.transfer(successor, lambda _: None, cause=cause)

    def _successor(self, handle: GroupHandle, own: Verdict) -> ReplicaId:
        """Return the voter that should lead instead of this node, or 0 if none would do better."""
        ranks: dict[ReplicaId, tuple[bool, State]] = {}
        for voter in handle.voters:
            node = handle.node_of(voter)
            verdict, avoided = self._verdict_of(node), node in self._services.avoided
            # Any node that keeps up is better than an unfit one, even if the operator has drained it.
            better = verdict.keeps_up and (own.state is State.UNFIT or not (avoided or verdict.gives_up_leadership))
            if better and handle.core is not None and not handle.core.transfer_problem(voter):
                ranks[voter] = avoided, verdict.state
        return min(ranks, key=ranks.__getitem__, default=0)

    def _balance(self, now_ms: int) -> None:
        if not self._prefer_after_ms or now_ms < self._next_ms:
            return
        self._next_ms = now_ms + self._check_ms
        led = [handle for handle in self._groups.values() if self._check_group(handle, now_ms)]
        for group in self._watched.keys() - {handle.group for handle in led}:
            del self._watched[group]
        if self._busy:
            return
        for handle in led:
            watched = self._watched[handle.group]
            pause_ms = self._prefer_after_ms << min(watched.failures, BACK_OFF_MAX)
            if now_ms - watched.well_since_ms >= pause_ms and watched.fit and not watched.applying:
                self._hand_over(handle, watched, now_ms)
                return

    def _check_group(self, handle: GroupHandle, now_ms: int) -> bool:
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
        verdict = self._verdict_of(handle.node_of(preferred))
        caught_up &= verdict.state in (State.FIT, State.UNKNOWN)
        applied = status.match.get(preferred, 0) - status.unapplied.get(preferred, 0)
        watched.applying = applied < watched.committed and not status.quiesced
        watched.fit = verdict.state is State.FIT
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
