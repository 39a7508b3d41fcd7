"""Hold back messages until the term and vote are durable.

A vote, or any response that carries a term, is a promise. It is sent only after the term and vote behind it are
durable. Write batches become durable in the order of their numbers, and the hard state (term, vote and commit hint)
shares one ordered stream with the entries (bug: hard_state_not_durable).

Example: B votes for A in term 5. If B responded before the write and then crashed, it could vote for C in term 5 after
the restart, and both A and C could win.

A leader's requests do not wait. Its term was durable before it won, and an entry counts for a replica only after that
replica has flushed it. The log's `flushed` cursor tracks durable entries, and follower.py acknowledges them.
"""

from __future__ import annotations

from collections import deque

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import AnyMessage, HardState
from paramserver.consensus.core.replica.state import ReplicaState


class Durability:
    __slots__ = ("_commit_issued", "_held", "_issued", "_issued_number", "_state", "durable", "next_number", "outgoing")

    def __init__(self, state: ReplicaState, *, commit_index: int) -> None:
        self._state = state
        self._issued = (state.term, state.vote)
        self._issued_number = 0
        self._commit_issued = commit_index
        self.durable = 0
        """The last batch reported durable."""
        self.next_number = 1
        self.outgoing: list[AnyMessage] = []
        """The messages that may be sent now."""
        self._held: deque[tuple[int, AnyMessage]] = deque()

    @property
    def held_count(self) -> int:
        return len(self._held)

    def hard_state_due(self) -> bool:
        """Return whether the term or vote changed since it was last handed to the host for writing."""
        return self._issued != (self._state.term, self._state.vote)

    def synced(self) -> bool:
        """Return whether the current term and vote are durable."""
        return self._issued_number <= self.durable and not self.hard_state_due()

    def send(self, message: AnyMessage) -> None:
        """Send a message immediately. The message must not depend on an unwritten term or vote."""
        self.outgoing.append(message)

    def send_durable(self, message: AnyMessage) -> None:
        """Send a promise as soon as the current term and vote are durable."""
        if self.synced():
            self.outgoing.append(message)
        elif len(self._held) >= self._state.config.held_messages_max:
            self._state.drop("held_messages_full")
        else:
            number = self.next_number if self.hard_state_due() else self._issued_number
            self._held.append((number, message))

    def open_batch(self) -> int:
        number = self.next_number
        self.next_number += 1
        return number

    def issue_hard_state(self, number: int, *, commit_hint: int) -> HardState | None:
        """Return the hard state to write in batch `number`, or None if it has not changed.

        The entries up to `commit_hint` must already be durable. Otherwise a crash could leave older entries at those
        indexes, and recovery would treat them as committed.
        """
        state = self._state
        if self.hard_state_due():
            self._issued = (state.term, state.vote)
            self._issued_number = number
        elif commit_hint == self._commit_issued:
            return None
        self._commit_issued = commit_hint
        return HardState(state.term, state.vote, commit_hint)

    def mark_durable(self, number: int) -> bool:
        """Record that the batches up to `number` are durable, and release the messages that waited for them.

        Return False if the batch had already been reported.
        """
        if number >= self.next_number:
            raise InvariantViolated(f"batch {number} was reported durable, but only {self.next_number - 1} were issued")
        if number <= self.durable:
            return False
        self.durable = number
        while self._held and self._held[0][0] <= number:
            self.outgoing.append(self._held.popleft()[1])
        return True
