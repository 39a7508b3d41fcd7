"""Track the configurations in one replica's log: the group's members and their order of preference.

The active configuration is the last one in the log, committed or not. If the log has none, the snapshot's configuration
or the replica's initial configuration is active. A snapshot that replaces the log also replaces all of its
configurations (bugs: configuration_effective_at_apply, snapshot_keeps_stale_configuration). Only `Log` tells this
module about changes to the log.

Example: entry 8 adds learner 4, which is a member as soon as the entry is appended. If a new leader overwrites entry 8,
the previous configuration becomes active again.
"""

from __future__ import annotations

from enum import IntEnum

from paramserver.consensus.core.configuration import decode_configuration, members_of, next_replica_of, problem_of
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, ReplicaId
from paramserver.consensus.core.quorum_read import partners_of


class MemberStatus(IntEnum):
    """A replica's standing in the group, according to the local log."""

    MEMBER = 1
    """The replica is in the active configuration, or the configuration that removed it is not known to be committed. A
    leader that is being removed leads until the final configuration commits (dissertation section 4.2.2).
    """
    UNKNOWN = 2
    """The local log has never listed the replica. It may have joined through a later entry, so its requests are handled
    (dissertation section 4.1).
    """
    REMOVED = 3
    """A committed configuration shows that the replica has left. Removed replicas never return."""


class Membership:
    """The configurations of the log of the replica `me`."""

    __slots__ = ("_history", "configuration", "index", "me", "members", "partners", "peers", "position", "voters")

    def __init__(self, me: ReplicaId, configuration: Configuration) -> None:
        """Start from the replica's initial configuration. Raises `ValueError` if it is invalid."""
        problem = problem_of(configuration)
        if problem:
            raise ValueError(f"configuration of replica {me}: {problem}")
        self.me = me
        self._history: list[tuple[int, Configuration]] = [(0, configuration)]
        """(index, configuration) pairs in ascending order. The first pair is the base and is never truncated."""
        self._adopt()

    def _adopt(self) -> None:
        """Activate the last configuration in the history."""
        self.index, self.configuration = self._history[-1]
        configuration = self.configuration
        self.voters = tuple(dict.fromkeys((*configuration.voters, *configuration.outgoing)))
        """All replicas with a vote, in order of preference. In a joint configuration the outgoing ones come last."""
        self.members = members_of(configuration)
        self.peers = tuple(member for member in (*self.voters, *configuration.learners) if member != self.me)
        self.partners = partners_of(configuration, self.me)
        """The voters that each form a quorum with this replica, as a quorum read reports them."""
        self.position = self.place()

    # --- changes to the log -----------------------------------------------------------------------------------------

    def appended(self, entry: Entry) -> None:
        """Activate a configuration entry that was just appended.

        Raises `InvariantViolated` if it does not decode, because entries from peers have already been validated.
        """
        try:
            configuration = decode_configuration(entry.payload)
        except ValueError as error:
            raise InvariantViolated(f"configuration entry {entry.index} of term {entry.term}: {error}") from error
        self._history.append((entry.index, configuration))
        self._adopt()

    def truncated(self, last_index: int) -> None:
        """Discard the configurations above `last_index`, where the log now ends."""
        if self.index > last_index:
            first, *rest = self._history
            self._history = [first, *(one for one in rest if one[0] <= last_index)]
            self._adopt()

    def restored(self, index: int, configuration: Configuration) -> None:
        """Replace all configurations, committed or not, with a snapshot's (bug: snapshot_keeps_stale_configuration).

        Raises `ValueError` for an invalid configuration.
        """
        problem = problem_of(configuration)
        if problem:
            raise ValueError(f"configuration of a snapshot at {index}: {problem}")
        self._history = [(index, configuration)]
        self._adopt()

    def compacted(self, index: int) -> None:
        """Discard the configurations that were superseded at or below `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    # --- queries ----------------------------------------------------------------------------------------------------

    def at(self, index: int) -> Configuration:
        """Return the configuration that was active at `index`, which must not be below the snapshot's index."""
        found = next((one for at, one in reversed(self._history) if at <= index), None)
        if found is None:
            raise InvariantViolated(f"the configuration at {index} is not known any more")
        return found

    def committed(self, commit_index: int) -> tuple[int, Configuration]:
        """Return the index and contents of the last configuration that is known to be committed."""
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
        """Return whether the local log shows that this replica was removed."""
        return self.status_of(self.me, commit_index=commit_index) is MemberStatus.REMOVED

    def may_lead(self, *, commit_index: int) -> bool:
        """Return whether this replica is a voter, or its removal as a voter is not known to be committed.

        A replica that is being removed may hold the only remaining copy of the new configuration. No other replica can
        then win an election, so this replica must lead in order to commit that configuration (dissertation section
        4.2.2).
        """
        if self.votes():
            return True
        for index, configuration in reversed(self._history):
            if self.me in configuration.voters or self.me in configuration.outgoing:
                return True
            if index <= commit_index:
                break
        return False

    def votes(self) -> bool:
        """Return whether this replica is a voter in the active configuration."""
        return self.me in self.voters

    def place(self, *, without: ReplicaId = 0) -> int:
        """Return this replica's position in the order of preference, counted from 0. Learners come after all voters.

        The replica `without` is skipped. It is a leader whose connection has closed, and it will not campaign.
        """
        place = 0
        for voter in self.voters:
            if voter == self.me:
                return place
            place += voter != without
        return place
