"""Track which log entries are committed, handed to the host, and applied.

Invariant: applied <= handed out <= min(committed, flushed). The commit, handed-out and applied indexes never decrease.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, ReplicaId, SnapshotMeta
from paramserver.consensus.core.quorum import committed_index
from paramserver.consensus.core.replica.log import Log


def may_commit_by_counting(entry_term: int | None, *, leader_term: int) -> bool:
    """Return whether the leader may commit an entry because a majority holds it.

    Only entries of the leader's own term commit this way. Older entries commit along with them (Raft section 5.4.2,
    figure 8; bug: commit_older_terms).

    Example with three voters: A leads term 4 and has copied entry 2 of term 2 to B. C holds a different entry 2, of
    term 3. If A crashes now, B can elect C, which overwrites entry 2, so A must not commit it yet. Once B also holds
    A's entry 3 of term 4, C cannot win, and entries 2 and 3 commit together.
    """
    return entry_term == leader_term


class Commit:
    __slots__ = ("_log", "applied", "handed_out", "index", "installing")

    def __init__(self, log: Log, *, commit_index: int) -> None:
        self._log = log
        self.index = max(commit_index, log.snapshot_index)
        self.handed_out = self.applied = log.snapshot_index
        self.installing: SnapshotMeta | None = None
        """The snapshot that the state machine is loading. No entries are handed out during the load."""

    def advance_to(self, index: int) -> bool:
        """Raise the commit index to `index`, which must be in the log. Return True if the commit index increased."""
        if index <= self.index:
            return False
        if index > self._log.last_index:
            raise InvariantViolated(f"commit index {index} is beyond the log's end {self._log.last_index}")
        self.index = index
        return True

    def count(self, configuration: Configuration, matches: Mapping[ReplicaId, int], *, leader_term: int) -> bool:
        """Commit the entries that a majority of voters holds. Return True if the commit index increased.

        `matches` maps each member, including this leader, to the last index that the member holds durably.
        """
        index = committed_index(configuration, matches)
        if index <= self.index or not may_commit_by_counting(self._log.term(index), leader_term=leader_term):
            return False
        return self.advance_to(index)

    # --- to the state machine ---------------------------------------------------------------------------------------

    def hand_out(self, *, bytes_max: int) -> tuple[Entry, ...]:
        """Return the next entries to apply, which are committed and locally durable (S3 acknowledged-is-applied)."""
        last = min(self.index, self._log.flushed)
        if self.handed_out >= last or self.installing is not None:
            return ()
        entries = self._log.slice(self.handed_out + 1, last=last, bytes_max=bytes_max)
        self.handed_out = entries[-1].index
        return entries

    def set_applied(self, index: int) -> None:
        if index > self.handed_out:
            raise InvariantViolated(f"entry {index} was reported applied, only {self.handed_out} was handed out")
        self.applied = max(self.applied, index)

    def restore(self, meta: SnapshotMeta) -> None:
        """Record that a snapshot replaced the log."""
        self.index = max(self.index, meta.index)
        self.handed_out = meta.index
        self.installing = meta

    def installed(self, meta: SnapshotMeta) -> None:
        """Record that the state machine has loaded the snapshot, unless a later snapshot has superseded it."""
        if self.installing is not None and meta.index == self.installing.index:
            self.installing = None
            self.applied = meta.index
