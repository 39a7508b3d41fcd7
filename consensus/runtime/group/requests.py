"""Track a replica's pending proposals, reads, membership changes and leadership transfers, and complete them.

Invariants:

* Each request gets exactly one outcome, even if leadership is lost, a timeout expires or the replica stops (bug:
  reads_dropped_in_silence).
* A read succeeds only after the local state machine has applied the entries up to the read's index.

Callers limit the number of pending requests. Everything here runs on the event loop thread.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, MembershipChange, ReadResult, ReplicaId, Role, Status
from paramserver.consensus.runtime.interface import (
    Applied,
    Committed,
    Outcome,
    ReadIndex,
    ReadOutcome,
    Refused,
    TransferOutcome,
    Transferred,
    Unknown,
)

Done: TypeAlias = Callable[[Outcome], None]


class PendingProposals:
    """The pending proposals of one group. They all belong to the leader's current term."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[int, Done]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, term: int, index: int, done: Done) -> None:
        self._waiting[index] = (term, done)

    def applied(self, batch: Sequence[Applied]) -> None:
        """Complete the pending proposals among the applied entries, in log order."""
        if not self._waiting:
            return
        for entry in batch:
            found = self._waiting.pop(entry.index, None)
            if found is None:
                continue
            term, done = found
            if term == entry.term:
                done(Committed(entry.term, entry.index, entry.result))
            else:
                done(Unknown(term, entry.index))

    def forget(self) -> None:
        """Complete all proposals with `Unknown`, because leadership was lost. They may still be applied later."""
        waiting, self._waiting = self._waiting, {}
        for index, (term, done) in waiting.items():
            done(Unknown(term, index))


ReadDone: TypeAlias = Callable[[ReadOutcome], None]
MembershipDone: TypeAlias = Callable[[Outcome], None]
TransferDone: TypeAlias = Callable[[TransferOutcome], None]


class PendingReads:
    """The pending reads of one group.

    A read first waits for the consensus core to assign it a log index, and then for the state machine to reach that
    index.
    """

    __slots__ = ("_applying", "_asked", "_token")

    def __init__(self) -> None:
        self._asked: dict[int, ReadDone] = {}
        self._applying: list[tuple[int, int, ReadIndex, ReadDone]] = []
        """The reads that are waiting for the state machine, as a heap ordered by index and then by token."""
        self._token = 0

    def __len__(self) -> int:
        return len(self._asked) + len(self._applying)

    def add(self, done: ReadDone) -> int:
        """Register a read, and return the token to pass to `Core.read`."""
        self._token += 1
        self._asked[self._token] = done
        return self._token

    def handle_result(self, result: ReadResult, *, applied_index: int, refused: Refused) -> None:
        """Handle the core's result for a read. `refused` is the outcome to use if the core rejected the read."""
        done = self._asked.pop(result.token, None)
        if done is None:
            return
        if result.refused:
            done(refused)
        elif applied_index >= result.index:
            done(ReadIndex(result.index, result.age_ms))
        else:
            answer = ReadIndex(result.index, result.age_ms)
            heapq.heappush(self._applying, (result.index, result.token, answer, done))

    def wait_for(self, index: int, done: ReadDone, *, applied_index: int) -> None:
        """Register a read that already has its index."""
        if applied_index >= index:
            done(ReadIndex(index, 0))
        else:
            self._token += 1
            heapq.heappush(self._applying, (index, self._token, ReadIndex(index, 0), done))

    def applied(self, index: int) -> None:
        while self._applying and self._applying[0][0] <= index:
            _, _, answer, done = heapq.heappop(self._applying)
            done(answer)

    def stop(self, refused: Refused) -> None:
        waiting = [*self._asked.values(), *(done for _, _, _, done in self._applying)]
        self._asked, self._applying = {}, []
        for done in waiting:
            done(refused)


@dataclass(frozen=True, slots=True)
class _Change:
    wanted: MembershipChange
    led_term: int
    """The term in which the change was requested."""
    term: int
    index: int
    """The index of the entry that starts the change. If the group already had the requested members, this is the index
    of the current configuration.
    """
    done: MembershipDone


class PendingMembershipChanges:
    """The pending membership changes of one group.

    A change completes with `Committed` when the requested configuration is applied on this replica. An intermediate
    joint configuration is not enough. If leadership is lost before the change is known to be committed, the change
    completes with `Unknown`. Repeating a request is safe.
    """

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: list[_Change] = []

    def add(self, wanted: MembershipChange, done: MembershipDone, *, led_term: int, term: int, index: int) -> None:
        self.waiting.append(_Change(wanted, led_term, term, index, done))

    def update(self, status: Status) -> None:
        """Complete the changes whose outcome follows from the core's new status."""
        if not self.waiting:
            return
        waiting, self.waiting = self.waiting, []
        decided = []
        for change in waiting:
            outcome = _outcome_of(change, status)
            if outcome is None:
                self.waiting.append(change)
            else:
                decided.append((change, outcome))
        for change, outcome in decided:
            change.done(outcome)

    def stop(self) -> None:
        waiting, self.waiting = self.waiting, []
        for change in waiting:
            change.done(Unknown(change.term, change.index))


def _outcome_of(change: _Change, status: Status) -> Outcome | None:
    configuration, index = status.configuration, status.configuration_index
    unknown = Unknown(change.term, change.index)
    if configuration is None:
        return unknown
    reached = index >= change.index and is_final(configuration, change.wanted)
    if reached and status.applied_index >= index:
        return Committed(change.term, index, None)
    if reached and status.commit_index >= index:
        # The change is committed, so it will soon be applied here even if this replica is no longer the leader.
        return None
    if status.role is not Role.LEADER or status.term != change.led_term:
        return unknown
    if not reached and not configuration.outgoing and status.commit_index >= index >= change.index:
        # The committed configuration is not the requested one, for example because another change followed.
        return unknown
    return None


def is_final(configuration: Configuration, wanted: MembershipChange) -> bool:
    """Return whether the configuration has exactly the requested members and is not a joint configuration."""
    return (
        not configuration.outgoing
        and set(configuration.voters) == set(wanted.voters)
        and set(configuration.learners) == set(wanted.learners)
    )


class PendingTransfers:
    """The pending requests to transfer leadership. They all have the same target and share one transfer."""

    __slots__ = ("_elapsed_ms", "_from_term", "_target", "waiting")

    def __init__(self) -> None:
        self.waiting: list[TransferDone] = []
        self._target: ReplicaId = 0
        self._from_term = 0
        self._elapsed_ms = 0

    @property
    def target(self) -> ReplicaId:
        """The replica that is to become leader, or 0 if no request is pending."""
        return self._target if self.waiting else 0

    def add(self, target: ReplicaId, term: int, done: TransferDone) -> None:
        if not self.waiting:
            self._target, self._from_term, self._elapsed_ms = target, term, 0
        self.waiting.append(done)

    def tick(self, elapsed_ms: int) -> None:
        self._elapsed_ms += elapsed_ms

    def update(self, status: Status, *, give_up_ms: int) -> None:
        """Complete the requests if their outcome is known. Call this after a status change or a tick.

        The requests fail after `give_up_ms`, regardless of the core's progress.
        """
        if not self.waiting:
            return
        if status.leader == self._target and status.term > self._from_term:
            self._end(Transferred(status.leader, status.term))
        elif status.leader and status.term > self._from_term:
            self._refuse(status, f"replica {status.leader} became the leader instead")
        elif status.role is Role.LEADER and status.term == self._from_term and not status.transferee:
            self._refuse(status, f"replica {self._target} did not take over in time")
        elif self._elapsed_ms >= give_up_ms:
            self._refuse(status, "no new leader is known yet")

    def stop(self, term: int) -> None:
        self._end(Refused(0, term, reason="this replica is stopping"))

    def _refuse(self, status: Status, reason: str) -> None:
        self._end(Refused(status.leader, status.term, reason=reason))

    def _end(self, outcome: TransferOutcome) -> None:
        waiting, self.waiting = self.waiting, []
        for done in waiting:
            done(outcome)
