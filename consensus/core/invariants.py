"""Check the safety properties of consensus by observing the replicas of one group.

The checker records every leader, entry and commit that it sees, and compares each new status with that record. The cost
of a check depends on what changed since the last check, not on the length of the logs.

`SafetyChecker.check` verifies these properties (Raft section 5, figure 3):

* Election safety: each term has at most one leader.
* Log matching: an entry's index and term determine that entry and all earlier entries.
* Leader completeness: every leader's log contains the entries committed in earlier terms.
* State-machine safety: replicas never hold different committed entries at the same index.
* Overlapping quorums (section 6): the quorums of consecutive configurations in a log overlap. Also, if two logs both
  contain the last committed configuration, the quorums of their active configurations overlap.
* A replica's term and commit index never decrease, except when it restarts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import field
from typing import Protocol, TypeAlias

from paramserver.consensus.core.configuration import decode_configuration
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind, GroupId, ReplicaId, Role, Status

Identity: TypeAlias = tuple[int, int, int]
"""The (term, kind, payload CRC) that distinguishes two entries at the same index."""


class CheckedCore(Protocol):
    """The part of a core's interface that the checker uses."""

    @property
    def replica(self) -> ReplicaId: ...

    def status(self) -> Status: ...

    def entry(self, index: int) -> Entry | None: ...


@dataclass(frozen=True, slots=True)
class _InForce:
    """A configuration and the position of its entry. The term is 0 if the entry is not in the log."""

    index: int
    term: int
    configuration: Configuration


@dataclass(slots=True)
class _Seen:
    """The state of one replica at the last check. `terms` maps log indexes to terms and is kept across restarts."""

    life: object = None
    term: int = 0
    commit_index: int = 0
    led_term: int = 0
    terms: dict[int, int] = field(default_factory=dict)
    last_index: int = 0
    snapshot_index: int = 0
    in_force: _InForce | None = None


def quorums_overlap(one: Configuration, other: Configuration) -> bool:
    """Return whether every quorum of one configuration shares a member with every quorum of the other.

    A quorum holds a majority of each set of voters, so it is enough to find one pair of sets whose majorities always
    overlap. This deliberately avoids `quorum.py`, which is the code being checked.
    """
    electorates = [[set(part) for part in (each.voters, each.outgoing) if part] for each in (one, other)]
    return any(not _may_split(first, second) for first in electorates[0] for second in electorates[1])


def _may_split(one: set[ReplicaId], other: set[ReplicaId]) -> bool:
    """Return whether the two sets can have disjoint majorities.

    Each majority first takes the members that belong only to its own set. It takes the rest from the shared members,
    and each shared member can be used once.
    """
    missing = [len(each) // 2 + 1 - len(each - rest) for each, rest in ((one, other), (other, one))]
    return sum(max(0, count) for count in missing) <= len(one & other)


def identity(entry: Entry) -> Identity:
    return entry.term, int(entry.kind), entry.crc


class SafetyChecker:
    """Checks one group. Call `check` after every event. It raises `InvariantViolated` if a property is broken."""

    def __init__(self, group: GroupId = 0) -> None:
        self._group = group
        self._seen: dict[ReplicaId, _Seen] = {}
        self._leaders: dict[int, ReplicaId] = {}
        """term -> the replica that was seen leading it."""
        self._entries: dict[tuple[int, int], tuple[int, Identity]] = {}
        """Maps the (index, term) of every entry ever seen to (the previous entry's term, the entry's identity)."""
        self._committed: dict[int, tuple[Identity, int]] = {}
        """index -> (identity, the lowest term in which it was seen committed)."""
        self._origin: Configuration | None = None
        """The configuration that the group was created with."""
        self._settled: _InForce | None = None
        """The last configuration seen committed."""

    def check(self, replicas: Iterable[CheckedCore]) -> None:
        """Compare all running replicas with the recorded history."""
        self.check_pictures([(replica, replica.status()) for replica in replicas])

    def check_pictures(self, pictures: Sequence[tuple[CheckedCore, Status]]) -> None:
        """Do the same as `check`, for a caller that already has each replica's current status."""
        for replica, status in pictures:
            seen = self._seen.setdefault(replica.replica, _Seen())
            self._check_monotonic(replica, status, seen)
            self._check_leader(replica, status)
            self._check_log(replica, status, seen)
            self._check_commits(replica, status, seen)
        for replica, status in pictures:
            self._check_completeness(replica, status)
            self._check_configuration(replica, status)

    def overruled(self, index: int, term: int, commit_index: int) -> bool:
        """Return whether the entry of that term at `index` can never commit.

        This is so if a different entry is committed at that index. It is also so if an entry of a later term is
        committed at a lower index, because terms never decrease along a log. `commit_index` is the highest commit index
        seen.
        """
        known = self._committed.get(min(index, commit_index))
        return known is not None and (known[0][0] != term if index <= commit_index else known[0][0] > term)

    def _fail(self, replica: CheckedCore, what: str) -> InvariantViolated:
        return InvariantViolated(f"group {self._group}, replica {replica.replica}: {what}")

    def _check_monotonic(self, replica: CheckedCore, status: Status, seen: _Seen) -> None:
        if seen.life is replica:
            if status.term < seen.term:
                raise self._fail(replica, f"its term fell from {seen.term} to {status.term}")
            if status.commit_index < seen.commit_index:
                raise self._fail(replica, f"its commit index fell from {seen.commit_index} to {status.commit_index}")
        else:
            # The replica restarted: its term and commit index from before may not have been durable.
            seen.life = replica
            seen.commit_index = 0
            seen.led_term = 0
        seen.term = status.term
        if status.applied_index > status.commit_index:
            raise self._fail(replica, f"applied {status.applied_index}, committed only {status.commit_index}")

    def _check_leader(self, replica: CheckedCore, status: Status) -> None:
        """Check election safety."""
        if status.role is Role.LEADER:
            known = self._leaders.setdefault(status.term, replica.replica)
            if known != replica.replica:
                raise self._fail(replica, f"leads term {status.term}, as replica {known} did")

    def _check_log(self, replica: CheckedCore, status: Status, seen: _Seen) -> None:
        """Check log matching.

        It is enough that an index and term determine the entry and the previous entry's term. By induction, they then
        determine all earlier entries.
        """
        terms = seen.terms
        for index in range(status.last_index + 1, seen.last_index + 1):
            terms.pop(index, None)
        seen.last_index = status.last_index
        # Scan backwards, and stop at an entry that is unchanged since the last check. By log matching, all entries
        # before an unchanged entry are unchanged too.
        for index in range(status.last_index, status.first_index - 1, -1):
            entry = replica.entry(index)
            if entry is None:
                raise self._fail(replica, f"entry {index} is missing")
            if terms.get(index) == entry.term:
                break
            terms[index] = entry.term
            before = replica.entry(index - 1)
            known = self._entries.get((index, entry.term))
            term_before = before.term if before else (known[0] if known else 0)
            if known is None:
                if before is not None or index == 1:
                    self._entries[(index, entry.term)] = (term_before, identity(entry))
            elif known != (term_before, identity(entry)):
                raise self._fail(
                    replica, f"entry {index} of term {entry.term} is not, or does not follow, what others hold there"
                )

    def _check_commits(self, replica: CheckedCore, status: Status, seen: _Seen) -> None:
        """Check state-machine safety."""
        for index in range(max(seen.commit_index + 1, status.first_index), status.commit_index + 1):
            entry = replica.entry(index)
            if entry is None:
                raise self._fail(replica, f"committed {status.commit_index}, entry {index} is missing")
            found = identity(entry)
            known = self._committed.get(index)
            if known is not None and known[0] != found:
                raise self._fail(replica, f"committed {found} at {index}, elsewhere it is {known[0]}")
            if known is None or status.term < known[1]:
                self._committed[index] = (found, status.term)
        seen.commit_index = status.commit_index

    def _check_completeness(self, replica: CheckedCore, status: Status) -> None:
        """Check leader completeness, once per leader and term."""
        seen = self._seen[replica.replica]
        if status.role is not Role.LEADER or seen.led_term == status.term:
            return
        seen.led_term = status.term
        for index, (found, term) in self._committed.items():
            if term >= status.term or index < status.first_index:
                continue
            entry = replica.entry(index)
            if entry is None or identity(entry) != found:
                raise self._fail(replica, f"leads term {status.term} without entry {index}, committed in term {term}")

    def _check_configuration(self, replica: CheckedCore, status: Status) -> None:
        """Check that any two configurations that can make decisions at the same time have overlapping quorums."""
        if status.configuration is None:
            return
        seen = self._seen[replica.replica]
        seen.snapshot_index = status.snapshot_index
        index = status.configuration_index
        now = _InForce(index, seen.terms.get(index, 0), status.configuration)
        if index == 0 and self._origin is None:
            self._origin = status.configuration
        before = None
        if now != seen.in_force:
            seen.in_force = now
            before = self._configuration_before(replica, status, index)
        elif index > status.commit_index or not self._is_later(now):
            return
        if before is not None and not quorums_overlap(before.configuration, now.configuration):
            raise self._fail(replica, f"has {now.configuration} in force, whose quorums may miss those of {before}")
        for one in (before, now):
            if one is not None and one.index <= status.commit_index and self._is_later(one):
                self._settled = one
        self._check_siblings(replica, now)

    def _is_later(self, one: _InForce) -> bool:
        return self._settled is None or one.index > self._settled.index

    def _configuration_before(self, replica: CheckedCore, status: Status, index: int) -> _InForce | None:
        """Return the last configuration below `index` in the same log, or None if it cannot be determined."""
        for below in range(index - 1, status.first_index - 1, -1):
            entry = replica.entry(below)
            if entry is not None and entry.kind is EntryKind.CONFIGURATION:
                return _InForce(below, entry.term, decode_configuration(entry.payload))
        if not index or status.first_index > 1 or self._origin is None:
            return None
        return _InForce(0, 0, self._origin)

    def _check_siblings(self, replica: CheckedCore, now: _InForce) -> None:
        """Check that the quorums of any two replicas that could win an election overlap.

        A replica can win only if its log holds the last committed configuration.
        """
        settled = self._settled
        if settled is None or not self._holds(self._seen[replica.replica], settled):
            return
        for other, seen in self._seen.items():
            theirs = seen.in_force
            if theirs is None or not self._holds(seen, settled):
                continue
            if not quorums_overlap(now.configuration, theirs.configuration):
                raise self._fail(
                    replica,
                    f"has {now.configuration} in force, whose quorums may miss those of replica {other}: {theirs}",
                )

    def _holds(self, seen: _Seen, settled: _InForce) -> bool:
        if seen.in_force is None or seen.in_force.index < settled.index:
            return False
        return seen.snapshot_index >= settled.index or seen.terms.get(settled.index, 0) == settled.term
