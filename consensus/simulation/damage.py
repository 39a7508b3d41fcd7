"""Corrupts a stopped node's disk with flipped bits and misdirected writes.

The log is written in batches. A batch is *covered* if a later durable batch records it as durable. This module corrupts
only covered batches, because recovery would mistake corruption in any other batch for a torn write at the end of the
log. The same random state always corrupts the same bytes.
"""

from __future__ import annotations

import random

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.wal.batches import BadBatch, read_batch
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path

SNAPSHOT_CHANCE = 0.2
"""The probability that a snapshot file is corrupted instead of the log, if the node has a snapshot."""


@dataclass(frozen=True, slots=True)
class Span:
    """A durable batch of the log, padding included: bytes [start, end) of the file."""

    path: str
    start: int
    end: int
    number: int
    durable: int


def covered_batches(filesystem: MemoryFileSystem, directory: str) -> list[Span]:
    """Return the batches that a later batch records as durable, in write order.

    The result includes old batches in segments that are no longer part of the log.
    """
    spans: list[Span] = []
    if not filesystem.exists(directory):
        return []
    for number in segment_numbers(filesystem, directory):
        path = segment_path(directory, number)
        data, offset = filesystem.read_durable(path), 0
        while offset < len(data):
            try:
                batch = read_batch(data, offset, number, None)
            except BadBatch:
                break
            spans.append(Span(path, batch.offset, batch.end, batch.number, batch.durable))
            offset = batch.end
    known = max((span.durable for span in spans), default=0)
    return sorted((span for span in spans if span.number <= known), key=lambda span: span.number)


def files_below(filesystem: MemoryFileSystem, directory: str) -> list[str]:
    """Return the paths of all files in a directory and its subdirectories."""
    if not filesystem.exists(directory):
        return []
    found: list[str] = []
    for name in filesystem.listdir(directory):
        path = f"{directory}/{name}"
        found += files_below(filesystem, path) if filesystem.is_folder(path) else [path]
    return found


def flip_bits(filesystem: MemoryFileSystem, wal: str, snapshots: str, source: random.Random) -> str:
    """Flip a few bits in covered batches, or one bit in a snapshot. Return their locations, or "" if there is nothing
    to corrupt.
    """
    with filesystem.unhindered():
        files, spans = files_below(filesystem, snapshots), covered_batches(filesystem, wal)
    if files and source.random() < SNAPSHOT_CHANCE:
        path = source.choice(files)
        return _flip(filesystem, path, 0, len(filesystem.read_durable(path)), source)
    hits = [_near_the_end(spans, source) for _ in range(source.choice((1, 1, 1, 3)))] if spans else []
    return ", ".join(
        f"{_flip(filesystem, span.path, span.start, span.end, source)} (batch {span.number})" for span in hits
    )


def misdirect(filesystem: MemoryFileSystem, wal: str, source: random.Random) -> str:
    """Move a covered batch over another batch and leave zeros in its place, as a misdirected write would.

    Return a description of the move, or "" if there is nothing to corrupt.
    """
    with filesystem.unhindered():
        spans = covered_batches(filesystem, wal)
    if not spans:
        return ""
    moved, other = _near_the_end(spans, source), _near_the_end(spans, source)
    data = filesystem.read_durable(moved.path)[moved.start : moved.end]
    if moved is not other:
        room = other.end - other.start
        filesystem.overwrite(other.path, data[:room], other.start)
    filesystem.overwrite(moved.path, bytes(len(data)), moved.start)
    return f"batch {moved.number} over batch {other.number}"


def _near_the_end(spans: list[Span], source: random.Random) -> Span:
    """Pick a batch. Half of the picks come from the last eight, because old batches rarely matter."""
    return source.choice(spans[-8:] if source.random() < 0.5 else spans)


def _flip(filesystem: MemoryFileSystem, path: str, start: int, end: int, source: random.Random) -> str:
    if end <= start:
        return f"{path} is empty"
    offset, bit = source.randrange(start, end), source.randrange(8)
    filesystem.flip_bit(path, offset, bit)
    return f"bit {bit} of byte {offset} of {path}"
