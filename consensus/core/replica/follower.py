"""Accept entries, commit indexes and snapshots from the current leader, and acknowledge them.

Invariant: every response acknowledges only entries that are both flushed and verified (bugs: ack_before_flush,
late_acknowledgement). An entry is verified when it is known, in the current term, to match the leader's log.

Example: a follower has flushed entries 1 to 9, and has verified them up to 6 against the leader of term 3. The follower
acknowledges 6, because entries 7 to 9 may come from an older leader. If it has verified up to 12 and flushed up to 9,
it acknowledges 9.

Acknowledgements are cumulative, so one response covers all earlier requests. The follower responds when all verified
entries are durable, and also whenever a write makes more of them durable.
"""

from __future__ import annotations

from paramserver.consensus.core.configuration import problem_of
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    SnapshotMeta,
    SnapshotOffer,
)
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.core.replica.state import ReplicaState


class Follower:
    __slots__ = ("_acknowledged", "_commit", "_durability", "_state", "_term", "owed", "verified")

    def __init__(self, state: ReplicaState, durability: Durability, commit: Commit) -> None:
        self._state = state
        self._durability = durability
        self._commit = commit
        self._forget()

    def _forget(self) -> None:
        self._term = self._state.term
        self.verified = 0
        """The index up to which this log is known to match the log of the leader of `_term`."""
        self.owed = False
        """Whether the leader is waiting for a response."""
        self._acknowledged = 0

    def role_changed(self) -> None:
        """Reset the verified index if the term changed, because a new term can have a different leader."""
        if self._term != self._state.term:
            self._forget()

    def durable_match(self) -> int:
        """Return the highest index that a response may acknowledge."""
        return min(self._state.log.flushed, self.verified)

    # --- requests of the current leader -----------------------------------------------------------------------------

    def handle_append_request(self, request: AppendRequest) -> None:
        log = self._state.log
        entries = request.entries
        end = request.previous_index + len(entries)
        if request.previous_index < log.base_index:
            # The request starts in the compacted part of this log. Compacted entries are committed and therefore match
            # the leader's entries, so skip them.
            skipped = log.base_index - request.previous_index
            entries = entries[skipped:]
            end = max(end, log.base_index)
        elif log.term(request.previous_index) != request.previous_term:
            self._reject(request.previous_index)
            return
        if self._full(request):
            self._state.drop("follower_full")
            return
        log.merge(entries, commit_index=self._commit.index)
        # The leader has every committed entry (leader completeness). This log is therefore verified up to its own
        # commit index, even if the request ends before that index.
        self.verified = max(self.verified, end, min(self._commit.index, log.last_index))
        self._commit.advance_to(min(request.commit, self.verified))
        self.owed = True

    def _full(self, request: AppendRequest) -> bool:
        """Return whether to drop the request because the disk is too far behind (bug: follower_memory_unbounded).

        When no write is pending, the follower always accepts entries, because its existing entries may be unable to
        commit without the new ones. Its memory use is still limited, because the leader limits its uncommitted entries.
        """
        log = self._state.log
        if log.flushed == log.last_index or request.previous_index + len(request.entries) <= log.last_index:
            return False
        more = sum(map(size_of, request.entries))
        return self.held_bytes() + more > self._state.config.follower_bytes_max

    def held_bytes(self) -> int:
        """Return the payload size of the entries that are not durable yet or not known to be committed."""
        log = self._state.log
        return log.bytes_above(min(log.flushed, self._commit.index))

    def _reject(self, previous_index: int) -> None:
        """Reject an append request and tell the leader where to retry (Raft section 5.3).

        Example: entries 1 to 5 have terms [1, 1, 2, 2, 2], and none is committed or verified. A request that follows
        entry 8 gets conflict index 6, just past the end of the log. A request that follows entry 5 of term 3 gets
        conflict index 3 and conflict term 2, which skips the entire conflicting term.
        """
        log = self._state.log
        if previous_index > log.last_index:
            index, term = log.last_index + 1, 0
        else:
            term = log.term(previous_index) or 0
            # The logs agree up to the commit index and up to `verified`. The conflict index must be above both, because
            # the leader ignores a rejection at or below its match index as outdated.
            index = max(log.start_of_term(term), self._commit.index + 1, self.verified + 1)
        self._answer_append(rejected=True, conflict_index=index, conflict_term=term)

    def handle_heartbeat(self, heartbeat: Heartbeat) -> None:
        self._commit.advance_to(min(heartbeat.commit, self.verified))
        state = self._state
        self._durability.send_durable(
            HeartbeatResponse(
                sender=state.me,
                to=heartbeat.sender,
                term=state.term,
                incarnation=state.incarnation,
                round=heartbeat.round,
                match_index=self.durable_match(),
                forgetful=state.forgetful,
                unapplied=max(0, self.durable_match() - self._commit.applied),
            )
        )

    def handle_snapshot(self, offer: SnapshotOffer) -> None:
        """Handle a complete snapshot that the host received from the leader."""
        if self.take_snapshot(offer.meta):
            self.verified = max(self.verified, offer.meta.index)
            self.owed = True

    def take_snapshot(self, meta: SnapshotMeta) -> bool:
        """Make the log cover a received snapshot. Return False if the snapshot is invalid."""
        state = self._state
        if problem_of(meta.configuration) or meta.term > state.term:
            state.drop("bad_snapshot")
            return False
        if meta.index > self._commit.index:
            if state.log.term(meta.index) == meta.term:
                # The log already holds the entries that the snapshot covers. The snapshot proves that they are
                # committed.
                self._commit.advance_to(meta.index)
            else:
                state.log.restore(meta, commit_index=self._commit.index)
                self._commit.restore(meta)
        return True

    # --- responses --------------------------------------------------------------------------------------------------

    def send_due(self) -> None:
        """Send the response that is `owed`, unless it would acknowledge nothing new yet."""
        match = self.durable_match()
        if match < self.verified and match <= self._acknowledged:
            return
        if self._state.leader == 0 or not self._durability.synced():
            return
        self.owed = match < self.verified
        self._acknowledged = match
        self._answer_append(rejected=False)

    def _answer_append(self, *, rejected: bool, conflict_index: int = 0, conflict_term: int = 0) -> None:
        state = self._state
        self._durability.send_durable(
            AppendResponse(
                sender=state.me,
                to=state.leader,
                term=state.term,
                incarnation=state.incarnation,
                rejected=rejected,
                match_index=self.durable_match(),
                conflict_index=conflict_index,
                conflict_term=conflict_term,
                last_index=state.log.last_index,
                forgetful=state.forgetful,
            )
        )
