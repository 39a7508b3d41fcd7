"""Checks the safety properties of every group after each event.

`DurableLog` tracks each replica's log from the writes that were actually synced, independently of what the replica
reports. `SafetyMonitor` checks these properties on the replicas that an event touched:

* Raft's safety properties hold (`paramserver.consensus.core.invariants`).
* If a replica reports an entry as flushed, the entry is durable. If a leader's match index for a follower covers an
  entry, the follower durably holds the same entry (bugs: ack_before_flush, late_acknowledgement).
* When an entry first appears as committed, it is durable on a quorum of the leader's configuration.
* The quorums of consecutive configurations in a log always intersect (bugs: change_before_own_term,
  configuration_effective_at_apply).
* The active configuration is the last one in the log, even if it is uncommitted (bug:
  configuration_effective_at_apply).
* A leader appends no configuration until an entry of its own term is committed (bug: change_before_own_term).

A violation raises `Violated` at the event that caused it. Checking an unchanged replica costs one tuple comparison.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind, GroupId, ReplicaId, Role, Status
from paramserver.consensus.core.invariants import SafetyChecker, quorums_overlap
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.quorums import is_quorum
from paramserver.consensus.simulation.trace import Trace
from paramserver.consensus.storage.interface import GroupAppend, RecoveredGroup

SHOWN = 7
"""The number of leading fields of a core's `change_key` whose changes are written to the trace."""


class Replica(Protocol):
    """The part of a consensus core's interface that the monitor uses."""

    @property
    def replica(self) -> ReplicaId: ...

    def change_key(self) -> tuple[object, ...]: ...

    def status(self) -> Status: ...

    def entry(self, index: int) -> Entry | None: ...


class DurableLog:
    """The durable contents of one replica's log, reconstructed from its synced writes."""

    def __init__(self, found: RecoveredGroup | None) -> None:
        self._terms = {entry.index: entry.term for entry in found.entries} if found else {}
        snapshot = found.snapshot if found else None
        self._snapshot, self._snapshot_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)

    def synced(self, append: GroupAppend) -> None:
        meta = append.install
        if append.forget:
            self._terms.clear()
            self._snapshot = 0
        if meta is not None:
            # Recording a snapshot discards the log unless the log holds the snapshot's last entry. There is one
            # exception. If the same snapshot is recorded a second time, the first record already covers that entry, so
            # the log is kept.
            again = (self._snapshot, self._snapshot_term) == (meta.index, meta.term)
            if not again and self._terms.get(meta.index) != meta.term:
                self._terms.clear()
            self._snapshot, self._snapshot_term = meta.index, meta.term
        if append.entries:
            first = append.entries[0].index
            index = first
            while self._terms.pop(index, None) is not None:
                index += 1
            self._terms.update((entry.index, entry.term) for entry in append.entries)

    def holds(self, index: int, term: int | None) -> bool:
        return index <= self._snapshot or self._terms.get(index) == term


class SafetyMonitor:
    def __init__(
        self,
        trace: Trace,
        *,
        elected: Callable[[GroupId], None],
        peer: Callable[[GroupId, ReplicaId], Replica | None],
        durable: Callable[[GroupId, ReplicaId], DurableLog | None],
        configured: Callable[[GroupId, int, int, Configuration, int], None],
        overruled: Callable[[GroupId, Callable[[int, int], bool]], None],
    ) -> None:
        """Create a monitor that uses these callbacks.

        Args:
            peer: Returns the core of a running replica.
            durable: Returns a replica's durable log, even if the replica is down. Returns None if the replica may have
            lost entries. configured: Called when a configuration first becomes active on any replica. It receives the
            group, the entry's index and term, the configuration, and the commit index. overruled: Called when the
            commit index advances. It receives the group and a predicate on (index, term) that is true for entries that
            can never commit.
        """
        self._trace = trace
        self._elected = elected
        self._peer = peer
        self._durable = durable
        self._configured = configured
        self._overruled = overruled
        self._matched: dict[tuple[GroupId, ReplicaId, ReplicaId], tuple[int, int]] = {}
        """Maps (group, leader, peer) to the (term, match index) that was last checked."""
        self._scanned: dict[tuple[GroupId, ReplicaId], tuple[Replica, int]] = {}
        """The index up to which each log has been searched for configurations."""
        self._checkers: dict[GroupId, SafetyChecker] = {}
        self._shown: dict[tuple[GroupId, ReplicaId], tuple[Replica, tuple[object, ...]]] = {}
        self._committed: dict[GroupId, int] = {}
        """The highest commit index seen in each group."""
        self._configurations: dict[GroupId, dict[tuple[int, int], Configuration]] = {}
        """Every configuration that was ever active, keyed by the (index, term) of its entry."""
        self.leaders: dict[GroupId, set[int]] = {}
        """Terms that had a leader."""

    def committed(self, group: GroupId) -> int:
        return self._committed.get(group, 0)

    def check(self, group: GroupId, replica: Replica) -> None:
        """Check one replica, and raise `Violated` on a failure. Return immediately if the replica is unchanged."""
        change_key = replica.change_key()
        key = (group, replica.replica)
        before = self._shown.get(key)
        if before is not None and before[1] == change_key and before[0] is replica:
            return
        self._shown[key] = (replica, change_key)
        shown: tuple[object, ...] = before[1] if before is not None else ()
        status = replica.status()
        if group not in self._checkers:
            self._checkers[group] = SafetyChecker(group)
        try:
            self._checkers[group].check_pictures([(replica, status)])
        except InvariantViolated as error:
            raise Violated(str(error)) from error
        if status.configuration is not None:
            self._check_in_force(group, replica, status)
            self._check_configuration(group, replica, status, status.configuration)
        self._check_flushed(group, replica, status)
        if status.role is Role.LEADER:
            self._check_matched(group, replica, status)
        if status.commit_index > self._committed.get(group, 0):
            self._check_committed(group, replica, status)
        if shown[:SHOWN] != change_key[:SHOWN]:
            self._trace.add(f"g{group}r{replica.replica}", describe(status))
        if shown[:2] != change_key[:2] and status.role is Role.LEADER:
            self.leaders.setdefault(group, set()).add(status.term)
            self._elected(group)

    def _check_flushed(self, group: GroupId, replica: Replica, status: Status) -> None:
        index, durable = status.flushed_index, self._durable(group, replica.replica)
        entry = replica.entry(index)
        if index and entry is not None and durable is not None and not durable.holds(index, entry.term):
            raise Violated(
                f"group {group}, replica {replica.replica}: reports entry {index} of term {entry.term} flushed, but "
                "its log does not hold it durably"
            )

    def _check_matched(self, group: GroupId, leader: Replica, status: Status) -> None:
        for replica, index in status.match.items():
            key = (group, leader.replica, replica)
            if not index or self._matched.get(key) == (status.term, index):
                continue
            self._matched[key] = (status.term, index)
            peer, durable, entry = self._peer(group, replica), self._durable(group, replica), leader.entry(index)
            if peer is None or durable is None or entry is None:
                continue
            held = peer.entry(index)
            lacks = not durable.holds(index, entry.term) or (held is not None and held.term != entry.term)
            if lacks and peer.status().term <= status.term:
                raise Violated(
                    f"group {group}, leader {leader.replica} of term {status.term}: counts entry {index} of term "
                    f"{entry.term} as held by replica {replica}, which does not hold it durably"
                )

    def _check_committed(self, group: GroupId, replica: Replica, status: Status) -> None:
        """Check that a newly committed entry is durable on a quorum. The leader is always the first replica to see a
        commit.
        """
        index = self._committed[group] = status.commit_index
        self._overruled(group, lambda at, term: self._checkers[group].overruled(at, term, index))
        entry, configuration = replica.entry(index), status.configuration
        if status.role is not Role.LEADER or entry is None or configuration is None:
            return
        holders = [
            voter
            for voter in {*configuration.voters, *configuration.outgoing}
            if self._holds(group, voter, entry, status)
        ]
        if not is_quorum(configuration, holders):
            raise Violated(
                f"group {group}, leader {replica.replica} of term {status.term}: calls entry {index} of term "
                f"{entry.term} committed, which only {sorted(holders)} of {members(configuration)} hold durably"
            )

    def _holds(self, group: GroupId, voter: ReplicaId, entry: Entry, status: Status) -> bool:
        durable = self._durable(group, voter)
        if durable is None:
            # The voter's disk was corrupted, so it may have lost this entry. If the voter acknowledged the entry
            # earlier, it still counts as holding the entry. That is safe, because it cannot vote until it has the entry
            # again.
            return status.match.get(voter, 0) >= entry.index
        return durable.holds(entry.index, entry.term)

    def _check_in_force(self, group: GroupId, replica: Replica, status: Status) -> None:
        """Check that a configuration is active from the moment it is appended, and is dropped if it is truncated."""
        key, index = (group, replica.replica), status.configuration_index
        before, below = self._scanned.get(key, (None, 0))
        self._scanned[key] = (replica, status.last_index)
        if before is not replica:
            below = 0
        if index > max(status.last_index, status.snapshot_index):
            raise Violated(
                f"group {group}, replica {replica.replica}: the configuration of entry {index} is in force, its log "
                f"ends at {status.last_index}"
            )
        for above in range(max(below, index, status.first_index - 1) + 1, status.last_index + 1):
            entry = replica.entry(above)
            if entry is not None and entry.kind is EntryKind.CONFIGURATION:
                raise Violated(
                    f"group {group}, replica {replica.replica}: the configuration of entry {index} is in force, its "
                    f"log holds a later one at {above}"
                )

    def _check_own_term(self, group: GroupId, leader: Replica, status: Status, entry: Entry) -> None:
        """Check that the leader committed an entry of its own term before it appended this configuration.

        This runs when the configuration is first seen. With a single voter, the configuration may already be committed.
        """
        committed = leader.entry(status.commit_index)
        if committed is not None and committed.term < status.term == entry.term:
            raise Violated(
                f"group {group}, leader {leader.replica} of term {status.term}: appends a configuration at "
                f"{entry.index}, has committed {status.commit_index} of term {committed.term} only"
            )

    def _check_configuration(
        self, group: GroupId, replica: Replica, status: Status, configuration: Configuration
    ) -> None:
        index = status.configuration_index
        entry = replica.entry(index)
        known = self._configurations.setdefault(group, {})
        place = (index, entry.term if entry is not None else 0)
        if place in known or (entry is None and configuration in known.values()):
            return
        known[place] = configuration
        if entry is not None and status.role is Role.LEADER:
            self._check_own_term(group, replica, status, entry)
        before = self._configuration_before(group, replica, status, index)
        if before is not None and not quorums_overlap(before, configuration):
            raise Violated(
                f"group {group}, replica {replica.replica}: configuration {members(configuration)} at {index} has "
                f"quorums that do not overlap with all quorums of the previous configuration {members(before)}"
            )
        self._trace.add(f"g{group}r{replica.replica}", f"has configuration {members(configuration)} at {index}")
        if not place[1] or not self._checkers[group].overruled(*place, self.committed(group)):
            self._configured(group, *place, configuration, self.committed(group))

    def _configuration_before(
        self, group: GroupId, replica: Replica, status: Status, index: int
    ) -> Configuration | None:
        """Return the configuration that precedes `index` in this replica's log, or None if it was compacted."""
        known = self._configurations[group]
        for below in range(index - 1, status.first_index - 1, -1):
            entry = replica.entry(below)
            if entry is not None and entry.kind is EntryKind.CONFIGURATION:
                return known.get((below, entry.term))
        return known.get((0, 0)) if status.first_index == 1 and index else None


def members(configuration: Configuration) -> str:
    joint = f" leaving {list(configuration.outgoing)}" if configuration.outgoing else ""
    learners = f" learners {list(configuration.learners)}" if configuration.learners else ""
    return f"{list(configuration.voters)}{joint}{learners}"


def describe(status: Status) -> str:
    asleep = "".join(
        f" {name}" for name in ("quiesced", "forgetful", "storage_stalled", "removed") if getattr(status, name)
    )
    return (
        f"term {status.term} {status.role.name.lower()}{asleep}, leader {status.leader or 'unknown'}, log "
        f"{status.first_index}..{status.last_index} of t{status.last_term}, flushed {status.flushed_index}, "
        f"commit {status.commit_index}, applied {status.applied_index}"
    )
