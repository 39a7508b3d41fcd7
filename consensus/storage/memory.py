"""Simulate a file system in memory, with injected crashes, I/O errors and bit flips. Tests and the simulator use it.

Each file has two versions: the durable content, and the content in the simulated page cache. The model follows these
rules:

* After `crash`, a file holds the data that was synced. After a `torn` crash, it may also hold any subset of the
  512-byte sectors written since the last sync.
* A crash can undo the creation, renaming or deletion of a file if its directory was not synced. If the crash undoes one
  such change, it also undoes all later unsynced ones.
* If a sync fails, later syncs do not write the pages that it failed to write. Linux behaves the same way (bug:
  sync_retried).
* All randomness comes from a source that the caller passes in.
"""

from __future__ import annotations

import errno
import posixpath
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Payload, Randomness
from paramserver.consensus.storage.interface import File

SECTOR_BYTES = 512


class PowerLost(BaseException):
    """The simulated machine lost power during an I/O call.

    This is not an `Exception`, so that error handlers cannot catch it.
    """


@dataclass(slots=True)
class FaultPlan:
    """The faults to inject.

    `calls` counts I/O calls, and the first call is number 1. `exists`, `listdir`, `size`, `pread` and `close` are not
    counted.
    """

    calls: int = 0
    fail_call: int = 0
    """The number of the call that raises `OSError(fail_errno)`, or 0 for none. A failed sync makes nothing durable."""
    fail_errno: int = errno.EIO
    stop_call: int = 0
    """The number of the call during which the machine loses power, or 0 for none.

    That call raises `PowerLost`. A write may take partial effect, and any other call has no effect.
    """
    fail_syncs: int = 0
    """The number of upcoming `datasync` calls that fail."""
    descriptor_calls: int = 0
    """The number of calls so far that needed a file descriptor."""
    no_descriptor_call: int = 0
    """The first call, as counted by `descriptor_calls`, that fails with EMFILE and has no effect.

    After it, another `no_descriptor_more` calls that need a descriptor fail in the same way.
    """
    no_descriptor_more: int = 0
    capacity_bytes: int = 1 << 62
    """The limit on the total size of all files. A call that would exceed it fails with ENOSPC."""
    copy_on_write: bool = False
    """Whether overwriting data needs free space. If space runs out, a write stores what fits and raises ENOSPC."""
    fired: bool = False


def _put(content: bytearray, data: bytes | memoryview, offset: int) -> None:
    """Write `data` into `content` with a single copy. Assigning to a slice of the bytearray would copy it twice."""
    if offset == len(content):
        content += data
        return
    end = offset + len(data)
    content += bytes(max(0, end - len(content)))
    memoryview(content)[offset:end] = data


@dataclass(slots=True)
class _Inode:
    volatile: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    dirty: list[tuple[int, int]] = field(default_factory=list)
    """The byte ranges [start, end) written since the last sync, in write order."""

    def write(self, data: bytes, offset: int) -> None:
        _put(self.volatile, data, offset)
        self.dirty.append((offset, offset + len(data)))

    def flush(self, start: int, end: int) -> None:
        with memoryview(self.volatile) as written:
            _put(self.durable, written[start:end], start)

    def sync(self) -> None:
        for start, end in self.dirty:
            self.flush(start, end)
        self.dirty.clear()

    def lose(self, random: Randomness, *, torn: bool) -> None:
        """Simulate a power loss. If `torn` is set, a random part of the unsynced data reaches the disk."""
        for start, end in self.dirty if torn else ():
            fate = random.randrange(0, 4)
            if fate == 0:
                continue
            stop = end if fate == 1 else random.randrange(start, end + 1)
            if fate < 3:
                self.flush(start, stop)
                continue
            for sector in range(start - start % SECTOR_BYTES, end, SECTOR_BYTES):
                if random.randrange(0, 2):
                    self.flush(max(start, sector), min(end, sector + SECTOR_BYTES))
        self.dirty.clear()
        self.volatile = bytearray(self.durable)


class MemoryFile:
    """An open file. After `crash` or `kill`, it raises `OSError(EBADF)`, because the process that opened it is gone."""

    def __init__(self, filesystem: MemoryFileSystem, path: str, inode: _Inode) -> None:
        self._filesystem = filesystem
        self._path = path
        self._inode = inode
        self._life = filesystem.life

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        data = b"".join(buffers)
        self._alive()
        if self._filesystem.stops("pwrite", self._path):
            if not self._filesystem.dead:
                self._inode.write(data, offset)
            raise PowerLost(f"while writing {self._path}")
        faults = self._filesystem.faults
        if faults.copy_on_write and len(data) > (free := faults.capacity_bytes - self._filesystem.used_bytes()):
            if free > 0:
                self._inode.write(data[:free], offset)
            faults.fired = True
            raise OSError(errno.ENOSPC, "no space left to copy on write", self._path)
        self._filesystem.grow(max(0, offset + len(data) - len(self._inode.volatile)), self._path)
        self._inode.write(data, offset)
        self._filesystem.written_bytes += len(data)

    def pread(self, length: int, offset: int) -> bytes:
        self._alive()
        return bytes(self._inode.volatile[offset : offset + length])

    def size(self) -> int:
        self._alive()
        return len(self._inode.volatile)

    def preallocate(self, length: int, *, fill: bool = True) -> None:
        self._alive()
        self._filesystem.check("preallocate", self._path)
        self._filesystem.grow(max(0, length - len(self._inode.volatile)), self._path)
        self._inode.write(bytes(length), 0)
        self._filesystem.written_bytes += length * fill

    def datasync(self) -> None:
        self._alive()
        try:
            self._filesystem.check("datasync", self._path)
        except OSError:
            self._inode.dirty.clear()
            raise
        self._inode.sync()

    def close(self) -> None:
        return None

    def _alive(self) -> None:
        if self._life != self._filesystem.life:
            raise OSError(errno.EBADF, "the process that opened it is gone", self._path)


class MemoryFileSystem:
    """An in-memory `FileSystem`. A new directory is durable immediately, but a file name needs `sync_directory`."""

    def __init__(self, volume_bytes: int = 1 << 62) -> None:
        """`volume_bytes` is the permanent capacity. A `FaultPlan` can lower it temporarily."""
        self.volume_bytes = volume_bytes
        self.other_bytes = 0
        """The space that other programs' files take."""
        self.quota_bytes = 1 << 62
        """A limit that `free_bytes` does not show."""
        self.written_bytes = 0
        self.faults = FaultPlan()
        self.life = 0
        self._boot = 0
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        self._unsynced: list[tuple[str, dict[str, _Inode | None]]] = []
        self._folders: set[str] = {"", "/"}

    # --- FileSystem ----------------------------------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False) -> File:
        self.descriptor(path)
        self.check("open", path)
        path = posixpath.normpath(path)
        if path not in self._names:
            if not create or posixpath.dirname(path) not in self._folders:
                raise FileNotFoundError(errno.ENOENT, "no such file or directory", path)
            inode = _Inode()
            self._names[path] = inode
            self._unsynced.append((posixpath.dirname(path), {path: inode}))
        return MemoryFile(self, path, self._names[path])

    def exists(self, path: str) -> bool:
        path = posixpath.normpath(path)
        return path in self._names or path in self._folders

    def listdir(self, path: str) -> list[str]:
        self.descriptor(path)
        path = posixpath.normpath(path)
        if path not in self._folders:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        found = [name for name in [*self._names, *self._folders] if posixpath.dirname(name) == path and name != path]
        return sorted(posixpath.basename(name) for name in found)

    def mkdir(self, path: str) -> None:
        self.descriptor(path)
        self.check("mkdir", path)
        path = posixpath.normpath(path)
        while path not in self._folders:
            self._folders.add(path)
            path = posixpath.dirname(path)

    def rename(self, source: str, target: str) -> None:
        self.check("rename", source)
        source, target = posixpath.normpath(source), posixpath.normpath(target)
        if source in self._folders:
            self._rename_directory(source, target)
            return
        if source not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", source)
        inode = self._names.pop(source)
        self._names[target] = inode
        self._unsynced.append((posixpath.dirname(target), {source: None, target: inode}))

    def _rename_directory(self, source: str, target: str) -> None:
        """Like the creation of a directory, this is durable immediately."""

        def moved(path: str) -> str:
            return target + path.removeprefix(source) if f"{path}/".startswith(f"{source}/") else path

        self._folders = set(map(moved, self._folders))
        self._names = {moved(path): inode for path, inode in self._names.items()}
        self._durable_names = {moved(path): inode for path, inode in self._durable_names.items()}
        self._unsynced = [
            (moved(folder), {moved(path): inode for path, inode in change.items()}) for folder, change in self._unsynced
        ]

    def unlink(self, path: str) -> None:
        self.check("unlink", path)
        path = posixpath.normpath(path)
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        del self._names[path]
        self._unsynced.append((posixpath.dirname(path), {path: None}))

    def sync_directory(self, path: str) -> None:
        self.descriptor(path)
        self.check("sync_directory", path)
        path = posixpath.normpath(path)
        for folder, change in self._unsynced:
            if folder == path:
                self._make_durable(change)
        self._unsynced = [entry for entry in self._unsynced if entry[0] != path]

    def free_bytes(self, path: str) -> int:
        return max(0, min(self.volume_bytes - self.other_bytes, self.faults.capacity_bytes) - self.used_bytes())

    def total_bytes(self, path: str) -> int:
        return self.volume_bytes

    def tree_bytes(self, path: str) -> int:
        prefix = posixpath.normpath(path) + "/"
        return sum(len(inode.volatile) for name, inode in list(self._names.items()) if name.startswith(prefix))

    def boot_id(self) -> str:
        return f"boot {self._boot}"

    # --- faults --------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Simulate the death of the process. The page cache survives, so no written data is lost."""
        self.life += 1

    def crash(self, random: Randomness, torn: bool = True) -> None:
        """Simulate a power loss. Unsynced data is lost, except that a random part survives if `torn` is set."""
        self.life += 1
        self._boot += 1
        kept = random.randrange(0, len(self._unsynced) + 1) if torn else 0
        for _, change in self._unsynced[:kept]:
            self._make_durable(change)
        self._unsynced.clear()
        for inode in {id(inode): inode for inode in [*self._names.values(), *self._durable_names.values()]}.values():
            inode.lose(random, torn=torn)
        self._names = dict(self._durable_names)

    def flip_bit(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip a bit both on the disk and in the page cache."""
        inode = self._names[posixpath.normpath(path)]
        inode.volatile[offset] ^= 1 << bit
        if offset < len(inode.durable):
            inode.durable[offset] ^= 1 << bit

    def read(self, path: str) -> bytes:
        """Return the file's bytes as a process would see them. This does not count as an I/O call."""
        return bytes(self._names[posixpath.normpath(path)].volatile)

    def read_durable(self, path: str) -> bytes:
        """Return the bytes of the file that would survive any power loss."""
        return bytes(self._names[posixpath.normpath(path)].durable)

    def is_folder(self, path: str) -> bool:
        return posixpath.normpath(path) in self._folders

    def overwrite(self, path: str, data: bytes, offset: int = 0) -> None:
        """Durably overwrite bytes, as if another program had modified the file."""
        inode = self._names[posixpath.normpath(path)]
        inode.write(data, offset)
        inode.sync()

    @contextmanager
    def unhindered(self) -> Iterator[None]:
        """Suspend fault injection and call counting, so that a test can modify the disk."""
        faults, self.faults = self.faults, FaultPlan()
        try:
            yield
        finally:
            self.faults = faults

    def used_bytes(self) -> int:
        return sum(len(inode.volatile) for inode in list(self._names.values()))

    def descriptor(self, path: str) -> None:
        """Count a call that needs a file descriptor. Raises `OSError` if the fault plan denies it one."""
        faults = self.faults
        faults.descriptor_calls += 1
        if 0 <= faults.descriptor_calls - faults.no_descriptor_call <= faults.no_descriptor_more:
            if faults.no_descriptor_call:
                faults.fired = True
                raise OSError(errno.EMFILE, "too many open files", path)

    # --- for MemoryFile ------------------------------------------------------------------------------------------

    def stops(self, what: str, path: str) -> bool:
        """Count an I/O call, and return whether the machine loses power during it.

        Raises `OSError` if the fault plan makes this call fail.
        """
        faults = self.faults
        faults.calls += 1
        if faults.stop_call and faults.calls >= faults.stop_call:
            faults.fired = True
            return True
        if faults.calls == faults.fail_call:
            faults.fired = True
            raise OSError(faults.fail_errno, f"injected into {what}", path)
        if what == "datasync" and faults.fail_syncs > 0:
            faults.fail_syncs -= 1
            faults.fired = True
            raise OSError(errno.EIO, "injected into datasync", path)
        return False

    @property
    def dead(self) -> bool:
        """Whether the machine lost power during an earlier call."""
        return 0 < self.faults.stop_call < self.faults.calls

    def check(self, what: str, path: str) -> None:
        if self.stops(what, path):
            raise PowerLost(f"at {what} of {path}")

    def grow(self, more_bytes: int, path: str) -> None:
        if more_bytes and more_bytes > self.free_bytes(path):
            self.faults.fired = True
            raise OSError(errno.ENOSPC, "no space left", path)
        if more_bytes and self.used_bytes() + more_bytes > self.quota_bytes:
            raise OSError(errno.EDQUOT, "disk quota exceeded", path)

    def _make_durable(self, change: dict[str, _Inode | None]) -> None:
        for name, inode in change.items():
            if inode is None:
                self._durable_names.pop(name, None)
            else:
                self._durable_names[name] = inode
