"""Messages that may be sent only after term and vote are durable.

Owns: batch numbers, whether term and vote are durable, and the messages that wait for that. Invariants: a promise (a
vote, an answer that carries a term) is sent only after the term and vote under which it was made are durable; batches
become durable in the order of their numbers, hard state and entries in one stream (bug: hard_state_not_durable). A
leader's requests need not wait: its term was durable before it won, and an entry counts at a replica only once it is
flushed there. Must not know: what messages mean.

Up to where *entries* are durable is told by the log's `flushed` cursor; follower.py makes the answers that acknowledge
entries from it.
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
        """What may be sent now."""
        self._held: deque[tuple[int, AnyMessage]] = deque()

    @property
    def held_count(self) -> int:
        return len(self._held)

    def hard_state_due(self) -> bool:
        """Term or vote changed since they were last handed out to be written."""
        return self._issued != (self._state.term, self._state.vote)

    def synced(self) -> bool:
        """Whether the current term and vote are durable."""
        return self._issued_number <= self.durable and not self.hard_state_due()

    def send(self, message: AnyMessage) -> None:
        """Send at once a message that promises nothing."""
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
        """Hard state for the batch `number`, or None when nothing changed. The entries up to `commit_hint` must be
        durable already: otherwise, after a crash before they are written, older entries in their place would be taken
        for committed."""
        state = self._state
        if not self.hard_state_due() and commit_hint == self._commit_issued:
            return None
        if self.hard_state_due():
            self._issued = (state.term, state.vote)
            self._issued_number = number
        self._commit_issued = commit_hint
        return HardState(state.term, state.vote, commit_hint)

    def mark_durable(self, number: int) -> bool:
        """The batches up to `number` are durable; False for an old report. Releases what waited for them."""
        if number >= self.next_number:
            raise InvariantViolated(f"batch {number} was reported durable, but only {self.next_number - 1} were issued")
        if number <= self.durable:
            return False
        self.durable = number
        while self._held and self._held[0][0] <= number:
            self.outgoing.append(self._held.popleft()[1])
        return True
