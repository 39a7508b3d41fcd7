"""Paces worker processes with a gate file that grants steps, and one record file per rank.

The benchmark grants steps to one system and waits until every rank has recorded them. Systems can thus take turns, so
that changes in machine load affect all of them. All ranks of a system take the same number of steps, and each step is
recorded with one atomic write.

This module uses only the standard library, because peers import it in their own environments.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

POLL_S = 0.0005
LONG_POLL_S = 0.02
"""The interval after SHORT_POLLS polls, so that a waiting rank uses almost no CPU time."""
SHORT_POLLS = 200
_COUNT = struct.Struct("<Q")
_RECORD = struct.Struct("<dd")


class Gate:
    """The number of steps granted so far, in an eight-byte file that the benchmark and the ranks map into memory."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(_COUNT.size))
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), _COUNT.size)

    @property
    def granted(self) -> int:
        count: int = _COUNT.unpack_from(self._map)[0]
        return count

    def grant(self, steps: int) -> int:
        """Grant more steps, and return the new total."""
        _COUNT.pack_into(self._map, 0, self.granted + steps)
        return self.granted


@dataclass(frozen=True, slots=True)
class Step:
    """A step's start and end in seconds of CLOCK_MONOTONIC, which all processes on a machine share."""

    begin_s: float
    end_s: float


class Pace:
    """Paces and records the steps of one rank: `for step in pace.steps(): push_pull()`."""

    def __init__(self, gate: Path, record: Path) -> None:
        self._gate = Gate(gate)
        self._record = os.open(record, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def steps(self) -> Iterator[int]:
        """Yield each step once it is granted. The loop runs until the benchmark kills the process."""
        number = 0
        while True:
            polls = 0
            while self._gate.granted <= number:
                time.sleep(POLL_S if polls < SHORT_POLLS else LONG_POLL_S)
                polls += 1
            begin_s = time.monotonic()
            yield number
            os.write(self._record, _RECORD.pack(begin_s, time.monotonic()))
            number += 1


def taken(record: Path) -> int:
    """Return the number of steps that the rank has recorded."""
    try:
        return record.stat().st_size // _RECORD.size
    except FileNotFoundError:
        return 0


def read(record: Path, first: int, count: int) -> list[Step]:
    with record.open("rb") as file:
        file.seek(first * _RECORD.size)
        data = file.read(count * _RECORD.size)
    return [Step(*one) for one in _RECORD.iter_unpack(data)]
