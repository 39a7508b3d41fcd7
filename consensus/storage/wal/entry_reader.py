"""Read entry payloads back from the log while it is being written.

Payloads are read from disk for followers that are far behind, and for applying entries after a restart. This module is
thread-safe.

A payload is returned only if its length and CRC are unchanged since it was appended. A mismatch does not always mean
corruption. During the read, the writer may have overwritten the entry, moved it, or released it after a snapshot. The
writer may then have reused the segment (log file) that held the entry. After a mismatch, the reader therefore looks up
the entry's location again. If the location is unchanged, the log is corrupt. The process then exits, so that recovery
at the next startup can determine what the replica has lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import TypeAlias

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Entry, GroupId, Payload
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.wal.segments import OpenSegment

GAP_BYTES_MAX = 4096
"""Payloads separated by at most this many bytes are read in one call. Often only a record header separates them."""
Place: TypeAlias = tuple[int, int]
"""The location of a payload, as (segment number, offset)."""
Locate: TypeAlias = Callable[[GroupId, Sequence[Entry]], list[Place] | None]


class _Unverified(Exception):
    """The data at the location does not match the entry."""


class EntryReader:
    """A reader of entry payloads.

    `locate` returns the current locations of the given entries, or None if any of them is no longer in the log.
    """

    def __init__(self, filesystem: FileSystem, directory: str, locate: Locate) -> None:
        self._filesystem = patient(filesystem)
        self._directory = directory
        self._locate = locate

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """See `LogStore.load`."""
        wanted = [entry for entry in entries if entry.stored_bytes]
        places = self._locate(group, wanted)
        while places is not None:
            try:
                payloads = iter(self._read(wanted, places))
                return tuple(
                    replace(entry, payload=next(payloads), stored_bytes=0) if entry.stored_bytes else entry
                    for entry in entries
                )
            except (_Unverified, OSError) as error:
                again = self._locate(group, wanted)
                if again == places:
                    raise StorageFailed(
                        f"the log in {self._directory} is damaged: cannot read entries {wanted[0].index} to "
                        f"{wanted[-1].index} of group {group}: {error}"
                    ) from error
                places = again
        return None

    def _read(self, entries: Sequence[Entry], places: Sequence[Place]) -> list[Payload]:
        payloads: list[Payload] = []
        segments = OpenSegment(self._filesystem, self._directory)
        try:
            for first, last in _spans(entries, places):
                (segment, start), end = places[first], places[last - 1][1] + entries[last - 1].stored_bytes
                data = segments.file(segment).pread(end - start, start)
                view = memoryview(data)
                for entry, (_, offset) in zip(entries[first:last], places[first:last], strict=True):
                    payload = view[offset - start : offset - start + entry.stored_bytes]
                    if len(payload) != entry.stored_bytes or crc32c(payload) != entry.crc:
                        raise _Unverified(
                            f"entry {entry.index} at offset {offset} of segment {segment} does not verify"
                        )
                    payloads.append(payload)
        finally:
            segments.close()
        return payloads


def _spans(entries: Sequence[Entry], places: Sequence[Place]) -> Iterator[tuple[int, int]]:
    """Yield the ranges [first, last) of entries that are close enough on disk to be read in one call."""
    if not places:
        return
    first = 0
    for position, ((segment, offset), (following, start)) in enumerate(pairwise(places)):
        gap = start - offset - entries[position].stored_bytes
        if segment != following or not 0 <= gap <= GAP_BYTES_MAX:
            yield first, position + 1
            first = position + 1
    yield first, len(places)
