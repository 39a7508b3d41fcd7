"""The simulator's default state machine: an append-only list of commands (the ledger), a register and a counter.

Every command appends one line to the ledger, and may also change the register or the counter. The machine is
deterministic and applies each command exactly once. Each client numbers its commands, and the machine accepts them only
in that order, without gaps. If a client repeats its latest command, the repeat has no effect and returns the original
result.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum

import xxhash

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Entry, Payload

_COMMAND = struct.Struct("<IIBq")
_LINE = struct.Struct("<II16s")
_HEAD = struct.Struct("<IIqq")
_LAST = struct.Struct("<IIIq")
EMPTY = bytes(16)


class Op(IntEnum):
    LINE = 0
    """Only appends a line to the ledger."""
    WRITE = 1
    """Sets the register to the value."""
    ADD = 2
    """Adds the value to the counter and returns the sum."""
    READ = 3
    """Reads the register and the counter using a read index. A read is never logged as a command."""


@dataclass(frozen=True, slots=True)
class Place:
    """The result of a command: its zero-based position in the ledger and its return value. `repeated` is True for a
    duplicate.
    """

    position: int
    repeated: bool
    value: int = 0


@dataclass(frozen=True, slots=True)
class OutOfOrder:
    """The result of a command that was ignored because its sequence number does not follow `last`."""

    last: int


def encode(client: int, sequence: int, filler: bytes, op: Op = Op.LINE, value: int = 0) -> bytes:
    """Encode a command. `sequence` starts at 1."""
    return _COMMAND.pack(client, sequence, op, value) + filler


class Ledger:
    """The ledger, as a `paramserver.consensus.runtime.interface.StateMachine`."""

    def __init__(self) -> None:
        self.register = 0
        self.counter = 0
        self.lines: list[tuple[int, int]] = []
        """(client, sequence) of each line."""
        self._chain: list[bytes] = []
        """For each line, a digest of that line and all earlier lines."""
        self.last: dict[int, tuple[int, int, int]] = {}
        """Maps each client to the (sequence, position, return value) of its last command."""

    def apply(self, entry: Entry) -> Place | OutOfOrder:
        client, sequence, op, value = _COMMAND.unpack_from(entry.payload)
        last, position, answered = self.last.get(client, (0, -1, 0))
        if sequence == last:
            return Place(position, True, answered)
        if sequence != last + 1:
            return OutOfOrder(last)
        if op == Op.WRITE:
            self.register = answered = value
        elif op == Op.ADD:
            self.counter = answered = self.counter + value
        position = len(self.lines)
        digest = xxhash.xxh3_128(self.digest())
        digest.update(entry.payload)
        self.lines.append((client, sequence))
        self._chain.append(digest.digest())
        self.last[client] = (sequence, position, answered)
        return Place(position, False, answered)

    def apply_bytes(self, entry: Entry) -> int | None:
        """Call every eighth command slow, so that batches alternate between the event loop and the apply thread."""
        return len(entry.payload) if entry.crc % 8 else None

    def digest(self) -> bytes:
        """Return a digest of all commands in order. The commands also determine the register and the counter."""
        return self._chain[-1] if self._chain else EMPTY

    def snapshot(self) -> Iterator[Payload]:
        lines, digests, last = tuple(self.lines), tuple(self._chain), tuple(self.last.items())
        head = _HEAD.pack(len(lines), len(last), self.register, self.counter)

        def chunks() -> Iterator[Payload]:
            yield head
            for client, (sequence, position, answered) in last:
                yield _LAST.pack(client, sequence, position, answered)
            for (client, sequence), digest in zip(lines, digests, strict=True):
                yield _LINE.pack(client, sequence, digest)

        return chunks()

    def restore(self, chunks: Iterator[memoryview]) -> None:
        content = b"".join(chunks)
        lines, clients, self.register, self.counter = _HEAD.unpack_from(content)
        middle = _HEAD.size + clients * _LAST.size
        if len(content) != middle + lines * _LINE.size:
            raise ValueError(f"a ledger of {lines} lines and {clients} clients in {len(content)} bytes")
        self.last = {
            client: (sequence, position, answered)
            for client, sequence, position, answered in _LAST.iter_unpack(content[_HEAD.size : middle])
        }
        self.lines, self._chain = [], []
        for client, sequence, digest in _LINE.iter_unpack(content[middle:]):
            self.lines.append((client, sequence))
            self._chain.append(digest)

    def size_bytes(self) -> int:
        return _HEAD.size + len(self.last) * _LAST.size + len(self.lines) * _LINE.size
