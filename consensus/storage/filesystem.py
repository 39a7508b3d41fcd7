"""Implement `FileSystem` with Linux system calls, and provide the lock on a data directory.

This module handles the operating system's details: splitting vectored writes at IOV_MAX, completing short writes,
preallocating with zeros, syncing files and directories, and `flock`. It knows nothing about file formats.

Invariants:

* A call either completes or raises `OSError`. It never retries after an error.
* When the process runs out of file descriptors, a call uses the reserve in `consensus.descriptors`. If the reserve is
  also empty, the call raises without having changed anything.
* Space that is allocated to a deleted file is a trial (`allocation.py`). It causes no writes, and `close` frees it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import os
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from paramserver.consensus.core.interface import Payload
from paramserver.consensus.descriptors import RESERVE, is_shortage
from paramserver.consensus.storage.errors import IdentityMismatch
from paramserver.consensus.storage.interface import File

BUFFERS_MAX = 1024
"""The maximum number of buffers per system call (IOV_MAX on Linux)."""
ZEROS_BYTES = 1 << 20
"""The number of zero bytes per write during preallocation."""
SYNC_BYTES = 8 << 20
"""Preallocation syncs after writing this many bytes.

A concurrent sync of the log has to wait for these bytes. Syncing a whole 64 MiB segment at once delayed the log by up
to 700 ms, which made the leader conclude that its disk had stalled.
"""
FS_IOC_GETFLAGS, FS_IOC_SETFLAGS, FS_NOCOW_FL = 0x80086601, 0x40086602, 0x00800000
"""These constants come from linux/fs.h, and are valid on x86-64 and Arm64."""
BOOT_ID = "/proc/sys/kernel/random/boot_id"


class OsFile:
    """An open file descriptor. It is not thread-safe."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self.path = path
        self._is_trial = False

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        self._write_all(list(buffers), offset)

    def _write_all(self, buffers: list[Payload], offset: int) -> int:
        """Write the buffers, and return the offset at which they end."""
        end = offset + sum(map(len, buffers))
        while offset < end:
            written = os.pwritev(self._descriptor, buffers[:BUFFERS_MAX], offset)
            if written == 0 and len(buffers[0]):
                raise OSError(errno.EIO, "wrote nothing", self.path)
            offset += written
            if offset < end:
                buffers = _rest(buffers, written)
        return end

    def pread(self, length: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, length, offset)
        if len(data) == length or not data:
            return data
        parts = [data]
        while length > sum(map(len, parts)):
            done = sum(map(len, parts))
            data = os.pread(self._descriptor, length - done, offset + done)
            if not data:
                break
            parts.append(data)
        return b"".join(parts)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def preallocate(self, length: int, *, fill: bool = True) -> None:
        self._overwrite_in_place()
        self._is_trial = not fill and not os.path.exists(self.path)
        if self._is_trial:
            _fallocate(self._descriptor, length)
        else:
            os.posix_fallocate(self._descriptor, 0, length)
        if not fill:
            return
        # Allocating the space is not enough. After the first write to a newly allocated extent, a sync must also commit
        # the file system's journal. Write zeros now to pay that cost in advance.
        zeros = bytes(ZEROS_BYTES)
        for offset in range(0, length, ZEROS_BYTES):
            self.pwrite([memoryview(zeros)[: min(ZEROS_BYTES, length - offset)]], offset)
            if (offset + ZEROS_BYTES) % SYNC_BYTES == 0:
                self.datasync()

    def _overwrite_in_place(self) -> None:
        """Turn off copy-on-write for an empty file (`chattr +C`), so that btrfs needs no new space to overwrite it.
        Other file systems reject or ignore the flag."""
        with contextlib.suppress(OSError):
            (flags,) = struct.unpack_from("I", fcntl.ioctl(self._descriptor, FS_IOC_GETFLAGS, bytes(8)))
            fcntl.ioctl(self._descriptor, FS_IOC_SETFLAGS, struct.pack("I4x", flags | FS_NOCOW_FL))

    def datasync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            if self._is_trial:
                # XFS frees a deleted file in the background, so the volume would look smaller for a while.
                with contextlib.suppress(OSError):
                    os.ftruncate(descriptor, 0)
            os.close(descriptor)
            RESERVE.refill()


def _fallocate(descriptor: int, length: int) -> None:
    """Allocate space, or raise `OSError(EOPNOTSUPP)` where `os.posix_fallocate` would write to every block instead."""
    while _libc_fallocate()(descriptor, 0, 0, length):
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))


@functools.cache
def _libc_fallocate() -> Callable[[int, int, int, int], int]:
    libc = ctypes.CDLL(None, use_errno=True)
    function = getattr(libc, "fallocate64", None) or libc.fallocate  # musl has only the latter, with 64-bit offsets.
    function.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    return function


def _rest(buffers: list[Payload], written: int) -> list[Payload]:
    """Return what remains of `buffers` after their first `written` bytes."""
    for position, buffer in enumerate(buffers):
        if written < len(buffer):
            return [memoryview(buffer)[written:], *buffers[position + 1 :]]
        written -= len(buffer)
    return []


class OsFileSystem:
    """The `FileSystem` implementation for Linux."""

    file_type: type[OsFile] = OsFile

    def open(self, path: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return self.file_type(RESERVE.open(lambda: os.open(path, flags, 0o600)), path)

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(RESERVE.briefly(lambda: os.listdir(path)))

    def mkdir(self, path: str) -> None:
        if os.path.isdir(path):
            return
        parent = os.path.dirname(os.path.abspath(path))
        self.mkdir(parent)
        # Open the parent first. If opening it failed after `mkdir`, a retry would find the directory and skip the sync.
        with _folder(parent) as descriptor:
            try:
                os.mkdir(path, 0o700)
            except FileExistsError:
                return
            os.fsync(descriptor)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        with _folder(path) as descriptor:
            os.fsync(descriptor)

    def free_bytes(self, path: str) -> int:
        with contextlib.suppress(OSError):
            volume = os.statvfs(path)
            if volume.f_blocks:
                return volume.f_bavail * volume.f_frsize
        return sys.maxsize  # Some file systems report no size.

    def total_bytes(self, path: str) -> int:
        with contextlib.suppress(OSError):
            volume = os.statvfs(path)
            return volume.f_blocks * volume.f_frsize
        return 0

    def tree_bytes(self, path: str) -> int:
        total = 0
        for directory, _, names in os.walk(path):
            for name in names:
                with contextlib.suppress(OSError):
                    total += os.lstat(os.path.join(directory, name)).st_size
        return total

    def boot_id(self) -> str:
        try:
            return RESERVE.briefly(lambda: Path(BOOT_ID).read_text("ascii")).strip() or "unknown"
        except (OSError, UnicodeDecodeError) as error:
            if is_shortage(error):
                raise
            return "unknown"


@contextlib.contextmanager
def _folder(path: str) -> Iterator[int]:
    """Yield an open file descriptor for the directory."""
    descriptor = RESERVE.open(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    try:
        yield descriptor
    finally:
        os.close(descriptor)
        RESERVE.refill()


class ReadOnlyFileSystem(OsFileSystem):
    """A file system for reading a directory that a server may be using. Modifications raise `OSError(EROFS)`."""

    def open(self, path: str, *, create: bool = False) -> File:
        if create:
            raise OSError(errno.EROFS, "the data directory was opened read-only", path)
        return OsFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)

    def mkdir(self, path: str) -> None:
        raise OSError(errno.EROFS, "the data directory was opened read-only", path)

    def rename(self, source: str, target: str) -> None:
        raise OSError(errno.EROFS, "the data directory was opened read-only", source)

    def unlink(self, path: str) -> None:
        raise OSError(errno.EROFS, "the data directory was opened read-only", path)


def in_use(directory: str) -> bool:
    """Return whether a process holds the lock on the data directory. This does not modify the directory."""
    try:
        descriptor = os.open(os.path.join(directory, "lock"), os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    except OSError:
        return True
    finally:
        os.close(descriptor)


class DirectoryLock:
    """An exclusive lock on `<directory>/lock`, held until `release` is called or the process exits.

    The lock keeps two processes from writing the same log. The constructor raises `IdentityMismatch` if another process
    holds it.
    """

    def __init__(self, directory: str) -> None:
        OsFileSystem().mkdir(directory)
        path = os.path.join(directory, "lock")
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._descriptor)
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
            raise IdentityMismatch(
                f"data directory {directory!r} is in use by another process; stop that process first, or give this "
                "node its own directory"
            ) from None

    def release(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)
