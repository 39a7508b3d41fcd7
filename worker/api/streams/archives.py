"""Compares the gzip files of a listing with the known files, because a rotation may compress lines that are unread.

A routine rotation decompresses nothing but a head, because gzip stores the size of the contents.
"""

from __future__ import annotations

import gzip
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from paramserver.worker.api.streams.directory import GZIP_ERRORS, TAIL_BYTES, File, Head, digest, head_in, tail_in
from paramserver.worker.api.streams.survey import Survey
from paramserver.worker.types.known_files import KnownFile

_SIZES = 1 << 32
"""gzip stores a size modulo this number."""


class Unread(NamedTuple):
    """The gzip file that has replaced a known file, and the offset after its last line."""

    path: str
    end: int


class Archives:
    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._by_head: dict[Head, list[File]] = defaultdict(list)
        for file in survey.listing.files.values():
            if file.unpacked is not None:
                self._by_head[file.unpacked.head].append(file)

    def unread(self, known: KnownFile, *, follow: bool) -> Unread | None:
        """Return the archive of a vanished file, if it has more lines than the workers have seen."""
        if known.ended or known.mark is None or not self._survey.is_missing(known):
            return None
        if known.mark[0] == head_in(known.mark)[0] or any(self._with_size_of(known)):  # A head may be a shared header.
            return None
        for file in self._with_head_of(known):
            if (end := _end_of_lines(file, known, follow)) > _seen(known):
                return Unread(file.path, end)
        return None

    def accounted_for(self, own: Sequence[KnownFile], others: Sequence[KnownFile]) -> set[str]:
        """Return the names of the archives about which this rank need not warn."""
        names = {file.name for known in others for file in self._with_head_of(known)}  # Their ranks check the size.
        names -= {file.name for known in own for file in self._with_head_of(known)}
        names |= {file.name for known in (*own, *others) for file in self._with_size_of(known)}
        return names | {f"{file.name}.gz" for file in self._survey.found.values()}  # These are still being written.

    def _with_head_of(self, known: KnownFile) -> list[File]:
        return [] if known.mark is None else self._by_head.get(head_in(known.mark), [])

    def _with_size_of(self, known: KnownFile) -> Iterator[File]:
        return (one for one in self._with_head_of(known) if one.unpacked and one.unpacked.size == _seen(known) % _SIZES)


def _seen(known: KnownFile) -> int:
    return max(known.end, known.offset, known.mark[0] if known.mark else 0)


def _end_of_lines(archive: File, known: KnownFile, follow: bool) -> int:
    """Return 0 if the archive has other contents than the known file, or cannot be read."""
    assert known.mark is not None
    offset = known.mark[0]
    try:
        with gzip.open(archive.path) as file:
            start = file.seek(max(0, offset - TAIL_BYTES))
            if digest(file.read(offset - start)) != tail_in(known.mark):
                return 0
            return offset + sum(len(line) for line in file if line.endswith(b"\n") or not follow)
    except GZIP_ERRORS:
        return 0
