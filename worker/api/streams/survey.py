"""Finds the known files in a listing, whatever their names now are, and decides which other files are new."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from paramserver.wire.offsets import Mark, Partition
from paramserver.worker.api.streams.directory import HEAD_BYTES_MAX, File, Head, Listing, digest, head_in
from paramserver.worker.types.known_files import KnownFile, partition_of


class Survey:
    """Compares one listing with the files that all ranks know. A file that cannot be read joins the listing's failures.

    Args:
        known: The known files, except for `claims`.
        claims: This rank's claims that it has yet to confirm. They get only the files that no known file has.

    Attributes:
        found: The file of each partition that still has one.
        lost: The claims whose file, or whose partition, another rank has.
        cut: For a partition without a file, a file that begins like it but continues differently.
        copies: For the name of each file that repeats another, the name of that other file.
        new: The remaining files that the pattern selects, and that consist of lines.
    """

    def __init__(self, listing: Listing, known: Sequence[KnownFile], claims: Sequence[KnownFile] = ()) -> None:
        self.listing = listing
        self.found: dict[Partition, File] = {}
        self._taken: set[str] = set()
        self._by_head = _by_head(listing.files.values(), [*known, *claims])
        self._by_partition: dict[Partition, File] = {}
        if any(one.mark is None and not one.ended for one in (*known, *claims)):
            self._by_partition = {partition_of(one.name): one for one in self._selected()}
        self._find(known)
        partitions = {one.partition for one in known}
        self._find(one for one in claims if one.partition not in partitions)
        missing = [one for one in claims if one.partition not in self.found]
        self.lost = {one.partition for one in missing if any(self._matches(one))}
        self.lost |= partitions & {one.partition for one in claims}
        self.cut: dict[Partition, File] = {}
        self._find_cut([*known, *claims])
        self.copies: dict[str, str] = {}
        self.new = list(self._new())

    def is_missing(self, known: KnownFile) -> bool:
        """A file that cannot be opened is neither found nor missing."""
        return known.partition not in self.found and known.name not in self.listing.failures

    def never_had_lines(self, known: KnownFile) -> bool:
        """Return whether the file is in another format. Release 0.12.0 stored offsets in such files too."""
        file = self.listing.files.get(known.name)
        return known.mark is None and file is not None and bool(file.problem)

    def _selected(self) -> Iterator[File]:
        return (one for one in self.listing.files.values() if one.selected and one.size and not one.problem)

    def _find(self, known: Iterable[KnownFile]) -> None:
        for one in sorted(known, key=_precedence):
            if file := next((file for file in self._matches(one) if file.name not in self._taken), None):
                self.found[one.partition] = file
                self._taken.add(file.name)

    def _matches(self, known: KnownFile) -> Iterator[File]:
        """Yield the files that have the contents of a known file, starting with the one that has its name."""
        if known.mark is None:
            if not known.ended and known.partition in self._by_partition:
                yield self._by_partition[known.partition]
            return
        offset, head = known.mark[0], head_in(known.mark)
        same_name = self.listing.files.get(known.name)
        for file in (*filter(None, [same_name]), *self._by_head.get(head, ())):
            # A deleted file that was only a header must not capture the next file with that header.
            is_header = known.ended and offset == head[0] < file.size
            if not is_header and self.mark_at(file, offset) == known.mark:
                yield file

    def mark_at(self, file: File, offset: int) -> Mark | None:
        try:
            return file.mark_at(offset)
        except OSError as error:
            self.listing.failures[file.name] = error
            return None

    def _find_cut(self, known: Iterable[KnownFile]) -> None:
        for one in known:
            if one.mark is None or one.ended or not self.is_missing(one) or one.partition in self.lost:
                continue
            for file in self._by_head.get(head_in(one.mark), ()):
                if file.selected and file.name not in self._taken and _has_complete_head(file):
                    self.cut[one.partition] = file
                    self._taken.add(file.name)

    def _new(self) -> Iterator[File]:
        originals = defaultdict(list)
        for file in self.found.values():
            originals[file.head].append(file)
        for file in self._selected():
            if file.name in self._taken:
                continue
            if original := next((one for one in originals[file.head] if self._repeats(file, one)), None):
                self.copies[file.name] = original.name
            elif file.name not in self.listing.failures:
                originals[file.head].append(file)
                yield file

    def _repeats(self, file: File, original: File) -> bool:
        """Return whether one file begins with the other. Different numbers declare different partitions."""
        if file.page and original.page and file.page != original.page:
            return False  # Many files can share a long header, and need not be opened for this.
        numbers = {partition_of(file.name), partition_of(original.name)}
        if len(numbers) == 2 and all(isinstance(one, int) for one in numbers):
            return False
        shared = min(file.size, original.size)
        return self.mark_at(file, shared) == self.mark_at(original, shared)


def _precedence(known: KnownFile) -> tuple[bool, float, str]:
    """A longer mark is stronger evidence. A file without a mark has only its name. All ranks must use one order."""
    return known.ended, -(math.inf if known.mark is None else known.mark[0]), str(known.partition)


def _has_complete_head(file: File) -> bool:
    return file.start.count(b"\n") == 2 or len(file.start) == HEAD_BYTES_MAX


def _by_head(files: Collection[File], known: Iterable[KnownFile]) -> dict[Head, list[File]]:
    """Index the files by their heads, also by the shorter ones that they had when they were marked."""
    marks = (one.mark for one in known if one.mark is not None)
    short = {mark[0] for mark in marks if mark[0] == head_in(mark)[0]}
    index = defaultdict(list)
    for file in files:
        index[file.head].append(file)
        for length in short:
            if length < len(file.start):
                index[length, digest(file.start[:length])].append(file)
    return index
