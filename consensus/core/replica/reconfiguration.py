"""A leader that changes who belongs to the group (Raft section 6; dissertation sections 4.2 and 4.3).

Owns: when a change is refused, the configuration entries that carry it out, and what a leader does once one is
committed. Invariants: one change at a time; none before the leader committed an entry of its own term (bug:
change_before_own_term); a new voter was a learner that caught up; as soon as a joint configuration is committed, the
current leader appends the final one; a leader that is not in the final configuration leads until that is committed,
without counting itself, and then hands over or steps down. Must not know: how configurations take effect
(membership.py), which changes make sense (membership_changes.py).
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.configuration import encode_configuration
from paramserver.consensus.core.errors import MembershipRefused, NotLeader
from paramserver.consensus.core.interface import Configuration, EntryKind, MembershipChange, Removed, ReplicaId, Role
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.membership_changes import (
    final_step,
    first_step,
    quorum_problem,
    same,
    static_problem,
    target_of,
)
from paramserver.consensus.core.replica.replication import Replication
from paramserver.consensus.core.replica.state import ReplicaState

TOLD_MAX = 1024
"""Removed replicas of which it is remembered when they were last told."""


def own_term_committed(*, commit_index: int, noop_index: int) -> bool:
    """Only then does the leader know which configuration is committed. Before, one of an earlier leader may be
    committed that this log lacks, and its quorums need not overlap with those of a new change (bug:
    change_before_own_term)."""
    return commit_index >= noop_index


class Reconfiguration:
    __slots__ = ("_commit", "_durability", "_now_ms", "_on_retired", "_replication", "_settled", "_state", "_told")

    def __init__(
        self,
        state: ReplicaState,
        commit: Commit,
        durability: Durability,
        replication: Replication,
        on_retired: Callable[[], None],
    ) -> None:
        """`on_retired` is called when the final configuration is committed and this leader does not vote in it."""
        self._state = state
        self._commit = commit
        self._durability = durability
        self._replication = replication
        self._on_retired = on_retired
        self._now_ms = 0
        self._told: dict[ReplicaId, int] = {}
        """When each removed replica was last told that it was removed."""
        self.role_changed()

    def role_changed(self) -> None:
        self._settled = -1
        """Index of the last configuration whose change this leader completed; -1: none."""

    def tick(self, elapsed_ms: int) -> None:
        self._now_ms += elapsed_ms

    # --- a change is proposed ---------------------------------------------------------------------------------------

    def propose(self, change: MembershipChange) -> tuple[int, int]:
        """Raises `NotLeader` or `MembershipRefused`."""
        state, current = self._state, self._state.membership.configuration
        if state.role is not Role.LEADER:
            raise NotLeader(state.leader, state.term)
        target = target_of(current, change)
        if same(final_step(current), target):
            return self._in_force()
        problem, later = self._problem(current, target, change)
        if problem:
            raise MembershipRefused(problem, later=later)
        return self._append(first_step(current, target))

    def _in_force(self) -> tuple[int, int]:
        """(term, index) of the configuration in force, or of the snapshot that holds it."""
        log, index = self._state.log, self._state.membership.index
        term = log.term(index)
        return (term, index) if term is not None else (log.base_term, log.base_index)

    def _problem(self, current: Configuration, target: Configuration, change: MembershipChange) -> tuple[str, bool]:
        """(why the change is refused, whether it may be possible later)."""
        busy = self._under_way(current)
        if busy:
            return busy, True
        never = static_problem(current, target, change)
        if never:
            return never, False
        if not own_term_committed(commit_index=self._commit.index, noop_index=self._replication.noop_index):
            return "this leader is new: it has committed no entry of its own term yet", True
        for replica in target.voters:
            lacking = "" if replica in current.voters else self._lacking(replica)
            if lacking:
                return lacking, True
        return quorum_problem(current, target, self._reachable()), True

    def _under_way(self, current: Configuration) -> str:
        if not current.outgoing and self._state.membership.index <= self._commit.index:
            return ""
        return (
            f"a change to voters {list(current.voters)} and learners {list(current.learners)} is under way, entry "
            f"{self._state.membership.index}: one at a time"
        )

    def _lacking(self, learner: ReplicaId) -> str:
        """Why the learner can't become a voter yet. Until it caught up, commits could wait for it (dissertation section
        4.2.1)."""
        log, progress = self._state.log, self._replication.progress.get(learner)
        if progress is None or not progress.round or not self._replication.reachable(learner):
            return f"learner {learner} has not answered for an election timeout: it can't be promoted"
        if progress.forgetful:
            return f"learner {learner} may have forgotten what it acknowledged, and is being filled: promote it later"
        if log.term(progress.match_index) is None:
            return f"learner {learner} holds nothing up to {progress.match_index}, and waits for a snapshot"
        behind, behind_max = log.bytes_above(progress.match_index), self._state.config.caught_up_bytes_max
        if behind > behind_max:
            return f"learner {learner} lacks {behind} bytes of the log; it may be promoted at {behind_max}"
        return ""

    def _reachable(self) -> set[ReplicaId]:
        """This leader, and the peers that answered it within an election timeout and are not forgetful. A new leader
        has not heard from all of them yet."""
        replication = self._replication
        others = {
            peer
            for peer, one in replication.progress.items()
            if one.answered and replication.reachable(peer) and not one.forgetful
        }
        return others | {self._state.me}

    def _append(self, configuration: Configuration) -> tuple[int, int]:
        payload = encode_configuration(configuration)
        appended = self._replication.append(payload, crc32c(payload), EntryKind.CONFIGURATION)
        self._replication.reconfigured()
        return appended

    # --- a change is committed --------------------------------------------------------------------------------------

    def committed(self) -> None:
        """This leader's commit index rose."""
        membership, index = self._state.membership, self._commit.index
        if self._settled == membership.index or index < membership.index:
            return
        if not own_term_committed(commit_index=index, noop_index=self._replication.noop_index):
            return
        if membership.configuration.outgoing:
            self._append(final_step(membership.configuration))
            return
        self._settled = membership.index
        for replica in self._replication.drop_removed():
            self.tell(replica)
        if not membership.votes():
            # The next leader should know that this is committed.
            self._replication.heartbeat()
            self._on_retired()

    def retired(self) -> bool:
        """Whether the committed configuration does not contain this leader, so that it leads only until another
        does."""
        return self._settled == self._state.membership.index and not self._state.membership.votes()

    # --- removed replicas -------------------------------------------------------------------------------------------

    def tell(self, replica: ReplicaId, *, at_once: bool = False) -> None:
        """Tell a replica that it is no member any more, so that it stops. At most once in an election timeout, however
        often it sends something, unless `at_once`."""
        state = self._state
        told = self._told.get(replica)
        if told is not None and not at_once and self._now_ms - told < state.config.election_timeout_ms:
            return
        index = state.membership.committed(self._commit.index)[0]
        if not index or not state.term:
            return  # This replica's log holds no committed configuration entry that could prove it.
        if len(self._told) >= TOLD_MAX:
            self._told.clear()
        self._told[replica] = self._now_ms
        message = Removed(sender=state.me, to=replica, term=state.term, incarnation=state.incarnation, index=index)
        self._durability.send_durable(message)
