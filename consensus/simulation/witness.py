"""Checks that all replicas of a group apply the same entries in the same order, without gaps.

This is Raft's state machine safety property. A wrapper around every state machine reports each applied entry to the
group's `Witness`. The wrapper also checks that a replica's state never moves backwards, except at a restart. A
violation raises `Violated` at the event that caused it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any

from paramserver.consensus.core.interface import Entry, NodeId, Payload
from paramserver.consensus.runtime.interface import Estimator, Lender, StateMachine
from paramserver.consensus.simulation.errors import Violated


class Witness:
    """The sequence of NORMAL entries that one group's replicas have applied."""

    def __init__(self, group: int) -> None:
        self.group = group
        self._applied: dict[int, tuple[int, int]] = {}
        """Maps each index to its entry's (term, CRC)."""
        self._next: dict[int, int] = {}
        """Maps the index of each applied entry to the index of the entry applied after it. Key 0 maps to the index of
        the first entry.
        """

    def applied(self, node: NodeId, previous: int, entry: Entry) -> None:
        """Check an applied entry. `previous` is the index of the last NORMAL entry that the replica applied or
        restored.
        """
        if entry.index <= previous:
            raise Violated(f"group {self.group}, node {node}: applies entry {entry.index} after entry {previous}")
        known = self._applied.setdefault(entry.index, (entry.term, entry.crc))
        if known != (entry.term, entry.crc):
            raise Violated(
                f"group {self.group}, node {node}: applies (term, crc) {(entry.term, entry.crc)} at {entry.index}, "
                f"another replica applied {known}"
            )
        expected = self._next.setdefault(previous, entry.index)
        if expected != entry.index:
            raise Violated(
                f"group {self.group}, node {node}: applies entry {entry.index} after {previous}, another replica "
                f"applied {expected} there"
            )


class WitnessedMachine:
    """A state machine wrapper that reports every applied entry to a `Witness`. Its snapshots start with the last
    applied index.
    """

    _INDEX_BYTES = 8

    def __init__(self, inner: StateMachine, witness: Witness, node: NodeId) -> None:
        self.inner = inner
        self._estimator = inner if isinstance(inner, Estimator) else None
        self.last_index = 0
        self._witness = witness
        self._node = node

    def apply(self, entry: Entry) -> Any:
        self._witness.applied(self._node, self.last_index, entry)
        self.last_index = entry.index
        return self.inner.apply(entry)

    def apply_bytes(self, entry: Entry) -> int | None:
        return None if self._estimator is None else self._estimator.apply_bytes(entry)

    def snapshot(self) -> Iterator[Payload]:
        return chain((self.last_index.to_bytes(self._INDEX_BYTES, "little"),), self.inner.snapshot())

    def lent_bytes(self, entry: Entry | None = None) -> int:
        return self.inner.lent_bytes(entry) if isinstance(self.inner, Lender) else 0

    def end_snapshot(self) -> None:
        if isinstance(self.inner, Lender):
            self.inner.end_snapshot()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        head = b""
        rest = memoryview(b"")
        while len(head) < self._INDEX_BYTES:
            chunk = next(chunks)
            missing = self._INDEX_BYTES - len(head)
            head, rest = head + bytes(chunk[:missing]), memoryview(chunk)[missing:]
        index = int.from_bytes(head, "little")
        if index < self.last_index:
            raise Violated(f"node {self._node}: its state goes back from entry {self.last_index} to {index}")

        def remaining() -> Iterator[memoryview]:
            if len(rest):
                yield rest
            yield from chunks

        self.inner.restore(remaining())
        self.last_index = index

    def size_bytes(self) -> int:
        return self._INDEX_BYTES + self.inner.size_bytes()
