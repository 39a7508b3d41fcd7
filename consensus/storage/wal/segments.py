"""Segment files: their names, spare files that are made ready in advance, and recycling (W4 segment-heads).

Owns every file of the log folder that does not belong to the log at the moment. Invariants: a segment number is never
used twice; a file with a new name is used only after its folder was synced; `take` returns a file whose space is fully
allocated, or raises `StorageFull` and changes nothing. Must not know: records, groups.

`prepare` may run on another thread than the rest: a lock guards the lists, and the slow work is done outside it.
"""

from __future__ import annotations

import errno
import re
import threading

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.descriptors import NO_DESCRIPTOR, is_shortage
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.wal.batches import aligned

NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""No space on the disk, in a quota, or under a limit on the size of files. Nothing was lost, and space may come
back."""
NO_ROOM = (*NO_SPACE, *NO_DESCRIPTOR)
"""The same, or no file descriptor is free."""
_NAME = re.compile(r"([0-9a-f]{16})\.wal")


def segment_path(directory: str, number: int) -> str:
    return f"{directory}/{number:016x}.wal"


def is_segment(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def segment_numbers(filesystem: FileSystem, directory: str) -> list[int]:
    """Numbers of all segment files of the folder, spares included, in rising order."""
    matches = [_NAME.fullmatch(name) for name in filesystem.listdir(directory)]
    return sorted(int(match.group(1), 16) for match in matches if match)


@dataclass(frozen=True, slots=True)
class Prepared:
    """A file that is ready to become a segment. `capacity` in bytes. `reserve`: it is small, and only for records that
    must be written even when the disk is full."""

    number: int
    file: File
    capacity: int
    reserve: bool = False


class SegmentPool:
    """Keeps `spares_wanted` files of `segment_bytes`, one more after a `rest`, and one of `reserve_bytes` ready. Of the
    files that the log does not need any more, it keeps up to `retired_max` to recycle them; or up to `retired_useful`,
    if that is more and the disk is not full; but never more than `retired_limit`. The others are deleted."""

    def __init__(
        self,
        filesystem: FileSystem,
        directory: str,
        *,
        segment_bytes: int,
        reserve_bytes: int,
        spares_wanted: int,
        retired_max: int,
        next_number: int,
        unused: list[int],
    ) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._reserve_bytes = reserve_bytes
        self._spares_wanted = spares_wanted
        self._retired_max = retired_max
        self.retired_useful = 0
        """How many retired files the log will need again if it grows as it did before; set by the log. A long log
        releases all its segments at once, and making new ones filled with zeros costs as much as writing the log."""
        self.retired_limit = retired_max
        """How many retired files the present size of the groups' states justifies; set by the log."""
        self._lock = threading.Lock()
        self._preparing = threading.Lock()
        self._next_number = next_number
        self._retired: list[tuple[int, int]] = []
        self._spares: list[Prepared] = []
        self._reserve: Prepared | None = None
        self._closed = False
        self.full = False
        """There was no space for the last new file. `prepare` resets this when there is some again."""
        self.unprepared = True
        """A file was taken or given back since `prepare` last looked."""
        self._quiet = False
        """Nothing was written when `rest` was called, nor was a file taken since."""
        for number in unused:
            self.retire(number, _size(patient(filesystem), segment_path(directory, number)))

    @property
    def next_number(self) -> int:
        """Higher than every number used so far."""
        return self._next_number

    def take(self, needed_bytes: int, *, urgent: bool) -> Prepared:
        """A file of at least that capacity. On a full disk an `urgent` use gets the reserve."""
        self.unprepared, self._quiet = True, False
        with self._lock:
            if self._spares and needed_bytes <= self._spares[0].capacity:
                return self._spares.pop(0)
        try:
            return self._make(max(self._segment_bytes, aligned(needed_bytes)))
        except StorageFull:
            with self._lock:
                reserve = self._reserve
                if not urgent or reserve is None or needed_bytes > reserve.capacity:
                    raise
                self._reserve = None
                return reserve

    def give_back(self, prepared: Prepared) -> None:
        """Undo a `take`; nothing was written to the file."""
        with self._lock:
            if prepared.reserve:
                self._reserve = prepared
            else:
                self._spares.insert(0, prepared)

    def retire(self, number: int, capacity: int) -> None:
        """The log does not need this segment any more. Its file can be used again under another number."""
        with self._lock:
            self._retired.append((number, capacity))
        self.unprepared = True

    def free_space(self) -> bool:
        """The disk is full: delete one retired or spare file. False if there is none, or it cannot be deleted."""
        with self._lock:
            self.full = self.unprepared = True
            if self._retired:
                number, capacity = self._retired.pop()
            elif self._spares:
                spare = self._spares.pop()
                spare.file.close()
                number, capacity = spare.number, spare.capacity
            else:
                return False
        return self._delete(number, capacity)

    def rest(self) -> None:
        """Nothing is written at the moment, so `prepare` makes one spare more. When the next burst takes it, no other
        has to be filled with zeros at once, which would take half of the disk from the burst."""
        if not self._quiet:
            self._quiet = self.unprepared = True

    def prepare(self) -> None:
        """Make the files that are missing. A full disk is no error here: it sets `full`, and `take` raises if a file is
        needed. On a full disk files that are not needed are deleted, and it is tried once more."""
        with self._preparing:
            self.unprepared = False
            for _ in range(2):
                try:
                    self._fill()
                    self.full = False
                except StorageFull:
                    pass
                keep = self._retired_max if self.full else max(self._retired_max, self.retired_useful)
                if not self._trim(min(keep, self.retired_limit)) or not self.full:
                    return

    def _fill(self) -> None:
        if self._reserve is None:
            self._keep(self._make(self._reserve_bytes, reserve=True))
        while len(self._spares) < self._spares_wanted and not self._closed:
            self._keep(self._make(self._segment_bytes))
        if self._quiet and len(self._spares) == self._spares_wanted and not self._closed:
            try:
                self._keep(self._make(self._segment_bytes))
            except StorageFull:
                self.full = False  # the log can do without this one

    def _keep(self, prepared: Prepared) -> None:
        with self._lock:
            if self._closed:
                prepared.file.close()
            elif prepared.reserve:
                self._reserve = prepared
            else:
                self._spares.append(prepared)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            for prepared in [*self._spares, *([self._reserve] if self._reserve else [])]:
                prepared.file.close()
            self._spares.clear()
            self._reserve = None

    def _number(self) -> int:
        with self._lock:
            self._next_number += 1
            return self._next_number - 1

    def _make(self, capacity: int, *, reserve: bool = False) -> Prepared:
        number = self._number()
        path = segment_path(self._directory, number)
        try:
            file = self._recycle(capacity, number, path) or self._new(capacity, number, path)
            try:
                self._filesystem.sync_directory(self._directory)
            except OSError as error:
                if is_shortage(error):
                    file.close()
                    self.retire(number, capacity)
                    raise StorageFull(f"no file can be opened in {self._directory}: {error}") from error
                if error.errno in NO_SPACE:  # The file gets another name before it is used, so no sync is repeated.
                    file.close()
                    self.retire(number, capacity)
                    raise StorageFull(f"no space to sync {self._directory}: {error}") from error
                raise
        except StorageFull:
            self.full = True
            raise
        except OSError as error:
            raise StorageFailed(f"making segment {path} ready: {error}") from error
        return Prepared(number, file, capacity, reserve)

    def _recycle(self, capacity: int, number: int, path: str) -> File | None:
        with self._lock:
            found = next((entry for entry in self._retired if entry[1] == capacity), None)
            if found is None:
                return None
            self._retired.remove(found)
        try:
            self._filesystem.rename(segment_path(self._directory, found[0]), path)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self.retire(*found)
            raise StorageFull(f"no space to rename a segment in {self._directory}: {error}") from error
        try:
            return self._filesystem.open(path)
        except OSError as error:
            if is_shortage(error):
                self.retire(number, capacity)
                raise StorageFull(f"no file can be opened in {self._directory}: {error}") from error
            raise

    def _new(self, capacity: int, number: int, path: str) -> File:
        try:
            return self._create(capacity, path)
        except StorageFull:
            if self._filesystem.exists(path):
                self._delete(number, 0)
            raise

    def _create(self, capacity: int, path: str) -> File:
        file: File | None = None
        try:
            file = self._filesystem.open(path, create=True)
            file.preallocate(capacity)
            file.datasync()
            return file
        except OSError as error:
            if file is not None:
                file.close()
            if error.errno not in NO_ROOM:
                raise
            raise StorageFull(f"no space for a segment of {capacity} bytes in {self._directory}: {error}") from error

    def _trim(self, keep: int) -> bool:
        """Delete retired files that have another size than `segment_bytes`, and those beyond `keep`. Returns whether
        any was deleted."""
        with self._lock:
            wanted = [entry for entry in self._retired if entry[1] == self._segment_bytes][:keep]
            surplus = [entry for entry in self._retired if entry not in wanted]
            self._retired = wanted
        return sum(self._delete(number, capacity) for number, capacity in surplus) > 0

    def _delete(self, number: int, capacity: int) -> bool:
        """False if deleting needs space too, as it may on a copy-on-write file system. The file stays retired then."""
        try:
            self._filesystem.unlink(segment_path(self._directory, number))
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise StorageFailed(f"removing segment {number}: {error}") from error
            self.retire(number, capacity)
            return False
        return True


def _size(filesystem: FileSystem, path: str) -> int:
    file = filesystem.open(path)
    try:
        return file.size()
    finally:
        file.close()


class OpenSegment:
    """Opens segments for reading, one at a time, so that no thread waits for a file descriptor while it holds
    another."""

    def __init__(self, filesystem: FileSystem, directory: str) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._number = 0
        self._file: File | None = None

    def file(self, number: int) -> File:
        """Raises `OSError`."""
        if self._file is None or number != self._number:
            self.close()
            self._file, self._number = self._filesystem.open(segment_path(self._directory, number)), number
        return self._file

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()
