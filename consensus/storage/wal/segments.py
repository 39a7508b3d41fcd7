"""Create, recycle and delete the log's segment files (W4 segment-heads).

`SegmentPool` manages the files that are not currently part of the log:

* A *spare* file is fully allocated and ready to become the next segment.
* A *retired* file is a former segment. Renaming it to a new segment number makes it a spare.
* The *reserve* is a small file for votes and other urgent records when the disk is full.

Invariants:

* A segment number is never reused.
* A new or renamed file is used only after its directory has been synced.
* `take` either returns a fully allocated file, or raises `StorageFull` and changes nothing.

`prepare` may run on a different thread from the other methods. A lock protects the lists of files, and slow I/O happens
outside that lock.
"""

from __future__ import annotations

import contextlib
import errno
import re
import threading

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.descriptors import NO_DESCRIPTOR, is_shortage
from paramserver.consensus.storage.allocation import allocatable_bytes
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.space import LogSpace
from paramserver.consensus.storage.wal.batches import aligned

NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""The errors for a full disk, an exceeded quota and a file size limit. They lose no data and may be temporary."""
NO_ROOM = (*NO_SPACE, *NO_DESCRIPTOR)
"""The errors in `NO_SPACE`, and those for running out of file descriptors."""
_NAME = re.compile(r"([0-9a-f]{16})\.wal")


def segment_path(directory: str, number: int) -> str:
    return f"{directory}/{number:016x}.wal"


def is_segment(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def segment_numbers(filesystem: FileSystem, directory: str) -> list[int]:
    """Return the numbers of all segment files in the directory, including spares, in ascending order."""
    matches = [_NAME.fullmatch(name) for name in filesystem.listdir(directory)]
    return sorted(int(match.group(1), 16) for match in matches if match)


@dataclass(frozen=True, slots=True)
class Prepared:
    """A file that is ready to become a segment. `capacity` is in bytes, and `reserve` is set for the reserve file."""

    number: int
    file: File
    capacity: int
    reserve: bool = False


class SegmentPool:
    """The spare, retired and reserve files of a log.

    The pool keeps one reserve file and `spares_wanted` spares, plus one extra spare while the log is idle.

    The pool also keeps some retired files, and deletes the rest. It normally keeps up to `retired_max` or
    `retired_useful` files, whichever is higher. On a full disk, it keeps only up to `retired_max`. In both cases,
    `retired_limit` caps the number.

    The node's budget (`space`) can add spares, and limits the total size of the files.
    """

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
        self.space = LogSpace(segment_bytes=segment_bytes, file_bytes=lambda: filesystem.tree_bytes(directory))
        self.fills = True
        """Whether new files are filled with zeros. `Wal` sets this."""
        self.retired_useful = 0
        """The number of retired files that the log will need if it regrows to its previous length. `Wal` sets this.

        A long log releases all its segments at once, and then grows again. If the released files were deleted, the pool
        would have to zero-fill new ones, which costs as much as writing the log itself. The pool therefore keeps them.
        """
        self.retired_limit = retired_max
        """The maximum number of retired files, which `Wal` derives from the sizes of the groups' snapshots."""
        self._lock = threading.Lock()
        self._preparing = threading.Lock()
        self._next_number = next_number
        self._retired: list[tuple[int, int]] = []
        self._spares: list[Prepared] = []
        self._reserve: Prepared | None = None
        self._closed = False
        self.full = False
        """Whether the last attempt to create a file ran out of space. `prepare` clears this when space is available."""
        self.unprepared = True
        """Whether the pool has changed since `prepare` last ran."""
        self._quiet = False
        """Whether the log is idle, meaning that `rest` has been called and no file has been taken since."""
        for number in unused:
            self.retire(number, file_size(patient(filesystem), segment_path(directory, number)))

    @property
    def next_number(self) -> int:
        """The next segment number, which is higher than every number used so far."""
        return self._next_number

    @property
    def has_spare(self) -> bool:
        return bool(self._spares)

    @property
    def has_reserve(self) -> bool:
        return self._reserve is not None

    def lacks(self, wanted_bytes: int) -> bool:
        """Return whether less than that is free, on the volume or under a quota that only an allocation reveals."""
        if self._filesystem.free_bytes(self._directory) < wanted_bytes:
            return True
        # If a crash leaves this file behind, the next start takes it for an unused segment.
        trial = segment_path(self._directory, self._number())
        return allocatable_bytes(self._filesystem, trial, wanted_bytes, wanted_bytes) == 0

    def take_reserve(self, needed_bytes: int) -> Prepared | None:
        """Return the reserve file, or None if it is missing or too small."""
        with self._lock:
            reserve = self._reserve
            if reserve is None or needed_bytes > reserve.capacity:
                return None
            self._reserve = None
            return reserve

    def take(self, needed_bytes: int, *, urgent: bool) -> Prepared:
        """Return a file with at least that capacity. On a full disk, an `urgent` request gets the reserve file."""
        self.unprepared, self._quiet = True, False
        with self._lock:
            if self._spares and needed_bytes <= self._spares[0].capacity:
                return self._spares.pop(0)
        try:
            return self._make(max(self._segment_bytes, aligned(needed_bytes)))
        except StorageFull:
            self.full = True
            if urgent and (reserve := self.take_reserve(needed_bytes)):
                return reserve
            raise

    def give_back(self, prepared: Prepared) -> None:
        """Undo a `take`. The caller must not have written to the file."""
        with self._lock:
            if prepared.reserve:
                self._reserve = prepared
            else:
                self._spares.insert(0, prepared)

    def retire(self, number: int, capacity: int) -> None:
        """Accept a segment that the log no longer needs, so that its file can be recycled under a new number."""
        with self._lock:
            self._retired.append((number, capacity))
        self.unprepared = True

    def free_space(self) -> bool:
        """Delete one retired or spare file because the disk is full. Return False if no file could be deleted."""
        self.full = self.unprepared = True
        return self._delete_unused()

    def _delete_unused(self) -> bool:
        with self._lock:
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
        """Note that the log is idle, so that `prepare` creates one extra spare.

        Normally, when the log takes a spare, the pool zero-fills a replacement, which uses half of the disk's
        bandwidth. The pool does not replace the extra spare. The first burst of writes after an idle period therefore
        gets the full bandwidth.
        """
        if not self._quiet:
            self._quiet = self.unprepared = True

    def prepare(self) -> None:
        """Create any missing spare and reserve files, and delete surplus retired files.

        A full disk sets `full` instead of raising an error. If deleting surplus files may have freed space, creation is
        tried once more.
        """
        with self._preparing:
            self.unprepared = self.space.changed = False
            self._shrink()
            for _ in range(2):
                try:
                    self._fill()
                    self.full = False
                except StorageFull:
                    self.full = True
                keep = self._retired_max if self.full else max(self._retired_max, self.retired_useful)
                if not self._trim(min(keep, self.retired_limit)) or not self.full:
                    return

    def _excess_bytes(self, more_bytes: int = 0) -> int:
        """Return by how much the files would exceed the budget if they grew by `more_bytes`."""
        if self.space.bytes_max is None:
            return 0
        smallest = (1 + self._spares_wanted) * self._segment_bytes + 2 * self._reserve_bytes
        file_bytes = self.space.file_bytes()
        if more_bytes and file_bytes >= (2 + self._spares_wanted) * self._segment_bytes:
            # A used reserve is replaced whatever the budget, so a log that has its essential segments leaves room for
            # that second file. Otherwise, it could take the space of the snapshot that would release the log.
            more_bytes += self._reserve_bytes
        return file_bytes + more_bytes - max(self.space.bytes_max, smallest)

    def _shrink(self) -> None:
        """Give up the spares that are no longer wanted, and the unused files that exceed the budget.

        If deleting all unused files would still leave no room for the snapshots, the log keeps them.
        """
        with self._lock:
            while len(self._spares) > self._spares_wanted + self.space.extra_spares + 1:
                spare = self._spares.pop()
                spare.file.close()
                self._retired.append((spare.number, spare.capacity))
            unused_bytes = sum(size for _, size in self._retired) + sum(one.capacity for one in self._spares)
        while 0 < self._excess_bytes() <= unused_bytes and self._delete_unused():
            pass

    def _fill(self) -> None:
        wanted = self._spares_wanted + self.space.extra_spares
        if self._reserve is None:
            self._keep(self._make_reserve())
        while len(self._spares) < wanted and not self._closed:
            self._keep(self._make(self._segment_bytes))
        if self._quiet and len(self._spares) == wanted and not self._closed:
            with contextlib.suppress(StorageFull):  # This spare is optional, so its lack does not mean a full disk.
                self._keep(self._make(self._segment_bytes))

    def _make_reserve(self) -> Prepared:
        """Create the reserve file, if necessary in the space of a retired file. Without it, the disk counts as full."""
        try:
            return self._make(self._reserve_bytes, reserve=True)
        except StorageFull:
            if not (self._retired and self._delete_unused()):
                raise
        return self._make(self._reserve_bytes, reserve=True)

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
            file = self._recycle(capacity, number, path) or self._new(capacity, number, path, reserve=reserve)
            try:
                self._filesystem.sync_directory(self._directory)
            except OSError as error:
                if is_shortage(error):
                    file.close()
                    self.retire(number, capacity)
                    raise StorageFull(f"no file can be opened in {self._directory}: {error}") from error
                # A failed sync must never be retried. Retiring the file does not break that rule: the file will be
                # renamed before its next use, and that rename gets its own sync.
                if error.errno in NO_SPACE:
                    file.close()
                    self.retire(number, capacity)
                    raise StorageFull(f"no space to sync {self._directory}: {error}") from error
                raise
        except OSError as error:
            raise StorageFailed(f"preparing segment {path}: {error}") from error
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

    def _new(self, capacity: int, number: int, path: str, *, reserve: bool) -> File:
        if not reserve and self._excess_bytes(capacity) > 0:
            raise StorageFull(f"the remaining space in {self._directory} is needed for snapshots")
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
            file.preallocate(capacity, fill=self.fills)
            file.datasync()
            return file
        except OSError as error:
            if file is not None:
                file.close()
            if error.errno not in NO_ROOM:
                raise
            raise StorageFull(f"no space for a segment of {capacity} bytes in {self._directory}: {error}") from error

    def _trim(self, keep: int) -> bool:
        """Keep up to `keep` retired files of the standard size and delete the rest. Return whether any was deleted."""
        with self._lock:
            wanted = [entry for entry in self._retired if entry[1] == self._segment_bytes][:keep]
            surplus = [entry for entry in self._retired if entry not in wanted]
            self._retired = wanted
        return sum(self._delete(number, capacity) for number, capacity in surplus) > 0

    def _delete(self, number: int, capacity: int) -> bool:
        """Delete a file, and return whether that succeeded.

        On a full copy-on-write file system, even deleting can fail for lack of space. The file then remains retired.
        """
        try:
            self._filesystem.unlink(segment_path(self._directory, number))
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise StorageFailed(f"removing segment {number}: {error}") from error
            self.retire(number, capacity)
            return False
        return True


def file_size(filesystem: FileSystem, path: str) -> int:
    file = filesystem.open(path)
    try:
        return file.size()
    finally:
        file.close()


class OpenSegment:
    """A cache of one segment file that is open for reading.

    It closes each file before opening the next, so that a thread never waits for a file descriptor while holding
    another.
    """

    def __init__(self, filesystem: FileSystem, directory: str) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self._number = 0
        self._file: File | None = None

    def file(self, number: int) -> File:
        """Return the open file of that segment. Raises `OSError`."""
        if self._file is None or number != self._number:
            self.close()
            self._file, self._number = self._filesystem.open(segment_path(self._directory, number)), number
        return self._file

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()
