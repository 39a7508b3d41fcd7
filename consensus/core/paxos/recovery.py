"""Copy the log of one acceptor, called the donor, to a Paxos proposer before the proposer leads.

One request is outstanding at a time, and is repeated with exponential backoff.

Invariants: entries keep the ballot in which they were first proposed. They come only from the log that the donor's
promise described (X3 one-donor). The proposer's log changes exactly as a follower's would, so a crash at any point
leaves a valid log.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import Fetch, Promise, Suffix
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.state import ReplicaState


class LogRecovery:
    __slots__ = (
        "_commit",
        "_durability",
        "_index",
        "_matched",
        "_retry_ms",
        "_state",
        "_wait_ms",
        "promise",
        "stalled_ms",
    )

    def __init__(self, state: ReplicaState, durability: Durability, commit: Commit, promise: Promise) -> None:
        self._state = state
        self._durability = durability
        self._commit = commit
        self.promise = promise
        """The donor's promise."""
        self._matched = False
        self._move_to(state.log.last_index)

    def _move_to(self, index: int) -> None:
        self._index = index
        """If `_matched` is set, the two logs are equal up to this index. Otherwise this is the highest index up to
        which they might be equal.
        """
        self.stalled_ms = 0
        """Time since the last progress."""
        self._wait_ms = 0
        self._retry_ms = self._state.config.nudge_ms

    def is_source(self, message: Promise | Suffix) -> bool:
        """Return whether the donor sent the message and has not restarted since its promise.

        A restart could have changed the donor's log.
        """
        return (message.sender, message.incarnation) == (self.promise.sender, self.promise.incarnation)

    def tick(self, elapsed_ms: int) -> None:
        self.stalled_ms += elapsed_ms
        self._wait_ms -= elapsed_ms

    def send_due(self) -> None:
        """Request the next entries, unless a request is outstanding or the disk lags."""
        state, log = self._state, self._state.log
        if self._wait_ms > 0 or log.bytes_above(log.flushed) >= state.config.inflight_bytes_max:
            return
        self._wait_ms = self._retry_ms
        self._retry_ms = min(2 * self._retry_ms, 4 * state.config.election_timeout_ms)
        # Never ask for entries at or below the commit index, because the two logs agree on committed entries. This also
        # avoids compacted positions, because this replica compacts only committed entries.
        self._index = max(self._index, self._commit.index)
        self._durability.send(
            Fetch(
                sender=state.me,
                to=self.promise.sender,
                term=state.term,
                incarnation=state.incarnation,
                previous_index=self._index,
                previous_term=log.term(self._index) or 0,
            )
        )

    def handle_suffix(self, suffix: Suffix) -> None:
        """Merge the donor's entries, or move back if the logs differ. A duplicate triggers no new request."""
        log, previous = self._state.log, suffix.previous_index
        if log.term(previous) == suffix.previous_term:
            end = previous + len(suffix.entries)
            log.merge(suffix.entries, commit_index=self._commit.index)
            self._commit.advance_to(min(suffix.commit, end))
            self.matched(end)
        elif not self._matched and (index := log.last_up_to(previous, suffix.previous_term)) < self._index:
            self._move_to(index)

    def matched(self, index: int) -> None:
        """Record that this log equals the donor's log up to `index`."""
        if not self._matched or index > self._index:
            self._matched = True
            self._move_to(index)
