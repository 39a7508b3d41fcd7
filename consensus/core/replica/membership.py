"""Who belongs to the group, and in which order of preference: the configurations in one replica's log.

Owns: the configuration in force, and earlier ones that may be needed again. Invariants: the configuration in force is
the last one in the log, committed or not; if the log holds none, it is the snapshot's, or the one that the replica was
created with. A configuration takes effect when its entry is appended, and ends when the entry is truncated; a snapshot
that replaces the log replaces all of them (bugs: configuration_effective_at_apply, snapshot_keeps_stale_configuration).
Only the log reports these events. Must not know: terms, roles, what is being changed and why.
"""

from __future__ import annotations

from enum import IntEnum

from paramserver.consensus.core.configuration import decode_configuration, members_of, next_replica_of, problem_of
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, ReplicaId


class MemberStatus(IntEnum):
    """What a replica is, as far as this log knows."""

    MEMBER = 1
    """In the configuration in force, or in an earlier one until its successor is known to be committed: a leader that
    is not in the final configuration leads until that is committed (dissertation section 4.2.2)."""
    UNKNOWN = 2
    """Never a member as far as this log goes. It may have joined after the end of this log, so its requests are handled
    (dissertation section 4.1)."""
    REMOVED = 3
    """A committed configuration says that it was a member and left. Removed replicas never come back."""


class Membership:
    """The configurations of the log of the replica `me`."""

    __slots__ = ("_history", "configuration", "index", "me", "members", "peers", "voters")

    def __init__(self, me: ReplicaId, configuration: Configuration) -> None:
        """The one that the replica begins with. Raises `ValueError` for a configuration that can't be."""
        problem = problem_of(configuration)
        if problem:
            raise ValueError(f"configuration of replica {me}: {problem}")
        self.me = me
        self._history: list[tuple[int, Configuration]] = [(0, configuration)]
        """(index, configuration), ascending. The first stands for all before it: it can't be truncated."""
        self._adopt()

    def _adopt(self) -> None:
        """The last one is in force."""
        self.index, self.configuration = self._history[-1]
        configuration = self.configuration
        self.voters = tuple(dict.fromkeys((*configuration.voters, *configuration.outgoing)))
        """All replicas with a vote, in order of preference. In a joint configuration the outgoing ones come last."""
        self.members = members_of(configuration)
        self.peers = tuple(member for member in (*self.voters, *configuration.learners) if member != self.me)

    # --- what happens to the log ------------------------------------------------------------------------------------

    def appended(self, entry: Entry) -> None:
        """A configuration entry stands at the end of the log. Raises `InvariantViolated` when it does not decode: those
        that come from peers were looked at before."""
        try:
            configuration = decode_configuration(entry.payload)
        except ValueError as error:
            raise InvariantViolated(f"configuration entry {entry.index} of term {entry.term}: {error}") from error
        self._history.append((entry.index, configuration))
        self._adopt()

    def truncated(self, last_index: int) -> None:
        """The log ends at `last_index` now."""
        if self.index > last_index:
            first, *rest = self._history
            self._history = [first, *(one for one in rest if one[0] <= last_index)]
            self._adopt()

    def restored(self, index: int, configuration: Configuration) -> None:
        """A snapshot replaced the whole log, with all configurations in it, committed or not (bug:
        snapshot_keeps_stale_configuration). Raises `ValueError` for an invalid configuration."""
        problem = problem_of(configuration)
        if problem:
            raise ValueError(f"configuration of a snapshot at {index}: {problem}")
        self._history = [(index, configuration)]
        self._adopt()

    def compacted(self, index: int) -> None:
        """The log was compacted: configurations at lower indexes are not needed any more."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    # --- questions --------------------------------------------------------------------------------------------------

    def at(self, index: int) -> Configuration:
        """The last one at or below `index`, which must not be below the snapshot's."""
        found = next((one for at, one in reversed(self._history) if at <= index), None)
        if found is None:
            raise InvariantViolated(f"the configuration at {index} is not known any more")
        return found

    def committed(self, commit_index: int) -> tuple[int, Configuration]:
        """The last configuration known to be committed, and the index of its entry."""
        return next((one for one in reversed(self._history) if one[0] <= commit_index), self._history[0])

    def status_of(self, replica: ReplicaId, *, commit_index: int) -> MemberStatus:
        if replica in self.members:
            return MemberStatus.MEMBER
        for index, configuration in reversed(self._history):
            if replica in members_of(configuration):
                return MemberStatus.MEMBER
            if index <= commit_index:
                return MemberStatus.REMOVED if replica < next_replica_of(configuration) else MemberStatus.UNKNOWN
        return MemberStatus.UNKNOWN

    def left(self, *, commit_index: int) -> bool:
        """Whether this replica's own log says that it was removed."""
        return self.status_of(self.me, commit_index=commit_index) is MemberStatus.REMOVED

    def may_lead(self, *, commit_index: int) -> bool:
        """Whether this replica is a voter, or was one until a configuration that is not known to be committed. Such a
        replica may be the only one left whose log holds that configuration: then nobody else can win an election and
        commit it (dissertation section 4.2.2)."""
        if self.votes():
            return True
        for index, configuration in reversed(self._history):
            if self.me in configuration.voters or self.me in configuration.outgoing:
                return True
            if index <= commit_index:
                break
        return False

    def votes(self) -> bool:
        """Whether this replica is a voter in the configuration in force."""
        return self.me in self.voters

    def place(self, *, without: ReplicaId = 0) -> int:
        """This voter's place in the order of preference, from 0. The replica `without` is not counted (a lost leader,
        which will not campaign). A learner's place is behind all voters."""
        place = 0
        for voter in self.voters:
            if voter == self.me:
                return place
            place += voter != without
        return place
