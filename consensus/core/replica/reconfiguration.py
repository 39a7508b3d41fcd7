"""Carry out membership changes at the leader (Raft section 6; dissertation sections 4.2 and 4.3).

Invariants:

* Only one change runs at a time.
* A leader starts no change before it commits an entry of its own term (bug: change_before_own_term).
* A new voter must be a learner that has caught up.
* A change of voters starts with a joint configuration, which holds both the old and the new voters. As soon as it
  commits, the current leader appends the final configuration, which holds only the new voters.
* A leader that is being removed leads until the final configuration commits, but does not count itself towards that
  configuration's quorum. It then transfers leadership or steps down.

membership_changes.py validates a change, and membership.py tracks which configuration is active.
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
"""The maximum number of removed replicas for which the time of the last notice is remembered."""


def own_term_committed(*, commit_index: int, noop_index: int) -> bool:
    """Return whether the leader has committed the no-op entry that began its term.

    An earlier leader may have appended a configuration that this log lacks. Until the no-op commits, that configuration
    could still commit. Its quorums might not overlap with the quorums of a new change (bug: change_before_own_term).
    """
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
        """The time at which each removed replica was last sent a `Removed` notice."""
        self.role_changed()

    def role_changed(self) -> None:
        self._settled = -1
        """The index of the last configuration whose change this leader completed, or -1."""

    def tick(self, elapsed_ms: int) -> None:
        self._now_ms += elapsed_ms

    # --- a change is proposed ---------------------------------------------------------------------------------------

    def propose(self, change: MembershipChange) -> tuple[int, int]:
        """Start the change and return its entry's (term, index). Raises `NotLeader` or `MembershipRefused`."""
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
        """Return the (term, index) of the active configuration, or of the snapshot that holds it."""
        log, index = self._state.log, self._state.membership.index
        term = log.term(index)
        return (term, index) if term is not None else (log.base_term, log.base_index)

    def _problem(self, current: Configuration, target: Configuration, change: MembershipChange) -> tuple[str, bool]:
        """Return the reason to reject the change (empty if there is none), and whether a retry may succeed."""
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
            f"a change to voters {list(current.voters)} and learners {list(current.learners)} is under way (entry "
            f"{self._state.membership.index}); only one change can run at a time"
        )

    def _lacking(self, learner: ReplicaId) -> str:
        """Return the reason why the learner cannot be promoted yet, or an empty string.

        A voter that has not caught up could delay commits (dissertation section 4.2.1). Under constant load, every
        replica lacks the newest entries. A learner therefore also qualifies once it has stored everything that it
        lacked at an earlier request, unless more has accumulated than a voter may leave uncommitted.
        """
        log, progress = self._state.log, self._replication.progress.get(learner)
        if progress is None or not progress.round or not self._replication.reachable(learner):
            return f"learner {learner} has not answered for an election timeout: it can't be promoted"
        if progress.forgetful:
            return f"learner {learner} may have lost acknowledged entries; promote it after it has resynchronized"
        if log.term(progress.match_index) is None:
            return f"learner {learner} has the log only up to {progress.match_index}, and waits for a snapshot"
        behind, behind_max = log.bytes_above(progress.match_index), self._state.config.caught_up_bytes_max
        reached = progress.match_index >= progress.promotion_index
        if reached and progress.promotion_index:
            behind_max = max(behind_max, self._state.config.uncommitted_bytes_max)
        if behind > behind_max:
            if reached:
                progress.promotion_index = log.last_index
            return (
                f"learner {learner} lacks {behind} bytes of the log; it can be promoted when it lacks at most "
                f"{behind_max}"
            )
        return ""

    def _reachable(self) -> set[ReplicaId]:
        """Return this leader and the peers that responded within an election timeout.

        Forgetful peers, which may have lost acknowledged entries, are excluded. A new leader may not have heard from
        every live peer yet.
        """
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
        """Continue the current change after this leader's commit index increased."""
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
            # This leader is no longer a voter and is about to retire. Send a heartbeat first, so that the next leader
            # knows that this configuration is committed.
            self._replication.heartbeat()
            self._on_retired()

    def retired(self) -> bool:
        """Return whether a committed configuration has removed this leader, which is now waiting for a successor."""
        return self._settled == self._state.membership.index and not self._state.membership.votes()

    # --- removed replicas -------------------------------------------------------------------------------------------

    def tell(self, replica: ReplicaId, *, at_once: bool = False) -> None:
        """Tell a removed replica to stop. Unless `at_once` is set, send at most one notice per election timeout."""
        state = self._state
        told = self._told.get(replica)
        if told is not None and not at_once and self._now_ms - told < state.config.election_timeout_ms:
            return
        index = state.membership.committed(self._commit.index)[0]
        if not index or not state.term:
            return  # No committed configuration entry in this log proves the removal.
        if len(self._told) >= TOLD_MAX:
            self._told.clear()
        self._told[replica] = self._now_ms
        message = Removed(sender=state.me, to=replica, term=state.term, incarnation=state.incarnation, index=index)
        self._durability.send_durable(message)
