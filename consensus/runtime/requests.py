"""Requests to a replica that wait for their outcome: commands, reads, changes of membership, transfers of leadership.

Owns the callbacks that wait, and which outcome each gets. Invariants: each gets exactly one outcome, also when
leadership ends, time runs out or the replica stops (bug: reads_dropped_in_silence); a read is answered only when the
state here has reached its index; each list is bounded by its callers. Must not know: the core's insides, worker
threads, peers.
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
    """The proposals of one group that wait, all of one term of leadership."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[int, Done]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, term: int, index: int, done: Done) -> None:
        self._waiting[index] = (term, done)

    def applied(self, batch: Sequence[Applied]) -> None:
        """Entries were applied: answer those that were proposed here, in order."""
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
        """Leadership ended: the proposals may or may not be applied later."""
        waiting, self._waiting = self._waiting, {}
        for index, (term, done) in waiting.items():
            done(Unknown(term, index))


ReadDone: TypeAlias = Callable[[ReadOutcome], None]
MembershipDone: TypeAlias = Callable[[Outcome], None]
TransferDone: TypeAlias = Callable[[TransferOutcome], None]


class PendingReads:
    """Reads wait twice: for the core to give them an index, then for the state machine to reach it."""

    __slots__ = ("_applying", "_asked", "_token")

    def __init__(self) -> None:
        self._asked: dict[int, ReadDone] = {}
        self._applying: list[tuple[int, int, ReadIndex, ReadDone]] = []
        """A heap by index, then token."""
        self._token = 0

    def __len__(self) -> int:
        return len(self._asked) + len(self._applying)

    def add(self, done: ReadDone) -> int:
        """Returns the token for `Core.read`."""
        self._token += 1
        self._asked[self._token] = done
        return self._token

    def handle_result(self, result: ReadResult, *, applied_index: int, refused: Refused) -> None:
        """The core answered. `refused`: the outcome if the core gave no index."""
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
    """The term in which it was asked for."""
    term: int
    index: int
    """Of the entry that begins the change, or of the configuration in force if it has these members already."""
    done: MembershipDone


class PendingMembershipChanges:
    """Changes of membership under way. The outcome is `Committed` when the final configuration (the one asked for, not
    a joint one) is applied here, and `Unknown` when leadership ends before it is known to be committed. Asking again
    does no harm."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: list[_Change] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, wanted: MembershipChange, done: MembershipDone, *, led_term: int, term: int, index: int) -> None:
        self._waiting.append(_Change(wanted, led_term, term, index, done))

    def update(self, status: Status) -> None:
        """The core's status changed: answer the changes that are decided."""
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        decided = []
        for change in waiting:
            outcome = _outcome_of(change, status)
            if outcome is None:
                self._waiting.append(change)
            else:
                decided.append((change, outcome))
        for change, outcome in decided:
            change.done(outcome)

    def stop(self) -> None:
        waiting, self._waiting = self._waiting, []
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
        # Committed, and applied here soon, whether this replica still leads or not.
        return None
    if status.role is not Role.LEADER or status.term != change.led_term:
        return unknown
    if not reached and not configuration.outgoing and status.commit_index >= index >= change.index:
        # Another change followed, or the committed configuration is not the one that was asked for.
        return unknown
    return None


def is_final(configuration: Configuration, wanted: MembershipChange) -> bool:
    """Whether the configuration has the members that were asked for, and is not joint."""
    return (
        not configuration.outgoing
        and set(configuration.voters) == set(wanted.voters)
        and set(configuration.learners) == set(wanted.learners)
    )


class PendingTransfers:
    """Requests to hand leadership over, all to the same replica. The core makes one transfer for all of them."""

    __slots__ = ("_elapsed_ms", "_from_term", "_target", "_waiting")

    def __init__(self) -> None:
        self._waiting: list[TransferDone] = []
        self._target: ReplicaId = 0
        self._from_term = 0
        self._elapsed_ms = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def target(self) -> ReplicaId:
        """0: none under way."""
        return self._target if self._waiting else 0

    def add(self, target: ReplicaId, term: int, done: TransferDone) -> None:
        if not self._waiting:
            self._target, self._from_term, self._elapsed_ms = target, term, 0
        self._waiting.append(done)

    def tick(self, elapsed_ms: int) -> None:
        self._elapsed_ms += elapsed_ms

    def update(self, status: Status, *, give_up_ms: int) -> None:
        """The core's status changed, or time passed: answer the requests if the outcome is known. `give_up_ms`: they
        are refused after this time, whatever the core does."""
        if not self._waiting:
            return
        if status.leader == self._target and status.term > self._from_term:
            self._end(Transferred(status.leader, status.term))
        elif status.leader and status.term > self._from_term:
            self._refuse(status, f"replica {status.leader} leads instead")
        elif status.role is Role.LEADER and status.term == self._from_term and not status.transferee:
            self._refuse(status, f"replica {self._target} did not take over in time")
        elif self._elapsed_ms >= give_up_ms:
            self._refuse(status, "no new leader is known yet")

    def stop(self, term: int) -> None:
        self._end(Refused(0, term, reason="this replica stops"))

    def _refuse(self, status: Status, reason: str) -> None:
        self._end(Refused(status.leader, status.term, reason=reason))

    def _end(self, outcome: TransferOutcome) -> None:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(outcome)
