"""Read and write the snapshot files of all groups of a node.

Each group has its own directory:

    group-<group>/<snapshot id>.snapshot
    group-<group>/distrusted        exists if the snapshots may hold an incorrect state, and contains the reason

A snapshot file is a sequence of checksummed chunks. It ends with a manifest, which holds the snapshot's metadata:

    chunk header | up to 1 MiB | chunk header | ... | manifest header | manifest | length of header and manifest

Invariants:

* A file gets its final name only when it is complete and durable. It is written under a temporary name, synced and
  renamed, and then its directory is synced.
* A state and its last applied index are always stored in the same file (bug: applied_index_apart).
* A file is read only if its manifest has a valid checksum. Each chunk is verified before it is returned.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Payload, SnapshotMeta
from paramserver.consensus.storage.allocation import allocatable_bytes
from paramserver.consensus.storage.direct import SECTOR_BYTES
from paramserver.consensus.storage.errors import SnapshotDamaged, StorageFailed, StorageFull, UnknownFormat
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.wal.segments import NO_SPACE
from paramserver.consensus.storage.wal.tables import decode_meta, encode_meta

MAGIC = b"PSSN"
FORMAT_VERSION = 2
CHUNK_BYTES = 1 << 20
"""The content size of every chunk except the last."""
SYNC_BYTES = 8 << 20
"""A snapshot file is synced each time it grows by this much. One long sync at the end would delay the log's syncs."""
META_BYTES_MAX = 64 << 10
# The fields are magic, version, kind, zero, group, chunk number, content offset, length, payload CRC and header CRC.
HEADER = struct.Struct("<4sBBHIQQQII")
_LENGTH_AT_END = struct.Struct("<I")
_CRC = struct.Struct("<I")
_CHUNK, _MANIFEST = 1, 2
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_DISTRUSTED = "distrusted"
REASON_BYTES_MAX = 4096
SUFFIX, _TEMPORARY, _RECEIVING = ".snapshot", ".temporary", ".receiving"
HALF_WRITTEN = (_TEMPORARY, _RECEIVING)
"""The file name suffixes of incomplete snapshots."""


def check_snapshot_id(snapshot_id: str) -> None:
    """Raise `ValueError` unless the ID is safe to use as a file name. IDs can come from other nodes."""
    if not _ID.fullmatch(snapshot_id):
        raise ValueError(f"snapshot id {snapshot_id!r}: expected 1 to 100 letters, digits, '.', '_' and '-'")


def snapshot_path(directory: str, group: GroupId, snapshot_id: str) -> str:
    """Return the path of a snapshot file.

    The log refers to a snapshot by its ID. Every snapshot has its own file name, so a newer snapshot never overwrites
    the file that an older log record refers to (bug: applied_index_apart).
    """
    check_snapshot_id(snapshot_id)
    return f"{directory}/group-{group}/{snapshot_id}{SUFFIX}"


def _header(kind: int, group: int, number: int, offset: int, length: int, crc: int) -> bytes:
    raw = HEADER.pack(MAGIC, FORMAT_VERSION, kind, 0, group, number, offset, length, crc, 0)[:-4]
    return raw + _CRC.pack(crc32c(raw))


@dataclass(frozen=True, slots=True)
class _Frame:
    kind: int
    group: int
    number: int
    offset: int
    length: int
    crc: int


def _parse(raw: bytes, path: str) -> _Frame:
    if len(raw) < HEADER.size or raw[:4] != MAGIC or crc32c(raw[: HEADER.size - 4]) != _CRC.unpack(raw[-4:])[0]:
        raise SnapshotDamaged(f"{path}: a frame's header does not verify")
    _, version, kind, _, group, number, offset, length, crc, _ = HEADER.unpack(raw)
    if version != FORMAT_VERSION:
        raise UnknownFormat(f"{path}: version {version}; this build supports {FORMAT_VERSION}")
    return _Frame(kind, group, number, offset, length, crc)


def _take_end(buffers: list[Payload], size: int) -> bytes:
    """Remove the last `size` bytes from the buffers, and return a copy of them."""
    end = b""
    while missing := size - len(end):
        last = memoryview(buffers.pop())
        end = bytes(last[-missing:]) + end
        if len(last) > missing:
            buffers.append(last[:-missing])
    return end


class SnapshotFile:
    """A `SnapshotFileWriter` that writes to a temporary file, which `commit` renames.

    After an error, the temporary file is deleted, either immediately or at the next start.

    If `receiving` is set, the snapshot comes from another node, and this object is a `SnapshotFileReceiver`. Its
    temporary file then survives a restart. After the restart, the chunks with valid checksums count as received.
    However, if a sync failed in the previous process, those chunks may exist only in the page cache. The valid chunks
    are therefore always written to the file again (W3 recovered-is-rewritten, bug: sync_retried).
    """

    def __init__(
        self,
        filesystem: FileSystem,
        directory: str,
        group: GroupId,
        meta: SnapshotMeta,
        *,
        receiving: bool = False,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self._filesystem = filesystem
        self._chunk_bytes = chunk_bytes
        self._folder = f"{directory}/group-{group}"
        self._group = group
        self._meta = meta
        self._path = snapshot_path(directory, group, meta.snapshot_id)
        self._temporary = self._path + (_RECEIVING if receiving else _TEMPORARY)
        self._receiving = receiving
        self._pending = bytearray()
        """The content of the incomplete chunk."""
        self._unwritten = b""
        """The end of the last complete chunk, which did not fill a sector."""
        self._content_bytes = 0
        self._chunks = 0
        self._end = 0
        self._synced = 0
        self._file: File | None = None
        self._run(self._start)

    @property
    def held_bytes(self) -> int:
        """The number of content bytes accepted so far, including those from before a restart."""
        return self._content_bytes + len(self._pending)

    def write(self, chunk: Payload) -> None:
        """Append content of any size. Raises `StorageFull` or `StorageFailed`."""
        view = memoryview(chunk).cast("B")
        while len(view):
            room = self._chunk_bytes - len(self._pending)
            if len(view) >= room:
                self._write_chunk(view[:room])
            else:
                self._pending += view
            view = view[room:]

    def commit(self) -> SnapshotMeta:
        if self._pending:
            self._write_chunk(b"")
        meta = replace(self._meta, size_bytes=self._content_bytes)
        manifest = encode_meta(meta)
        header = _header(_MANIFEST, self._group, self._chunks, self._content_bytes, len(manifest), crc32c(manifest))
        self._put([header, manifest, _LENGTH_AT_END.pack(HEADER.size + len(manifest))])
        if self._open_file().size() != self._end:
            # The partial file left by an earlier process is longer than this snapshot.
            self.abort()
            raise SnapshotDamaged(
                f"{self._temporary}: the data left by an earlier process does not belong to this snapshot"
            )
        self._run(self._publish)
        return meta

    def leave(self) -> None:
        """Close the file without deleting it, so that the transfer can resume after a restart."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def abort(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
            try:
                self._filesystem.unlink(self._temporary)
            except OSError:
                return  # The file is deleted after the next start.

    def _start(self) -> None:
        self._filesystem.mkdir(self._folder)
        if self._filesystem.exists(self._temporary) and not self._receiving:
            self._filesystem.unlink(self._temporary)
        self._file = self._filesystem.open(self._temporary, create=True)
        if self._receiving:
            self._take_over(self._file)

    def _take_over(self, file: File) -> None:
        """Rewrite the valid chunks that are already in the file, so that receiving resumes after them.

        The snapshot's last chunk is always received again, because its arrival completes the transfer.
        """
        while self._content_bytes + self._chunk_bytes < self._meta.size_bytes:
            raw = file.pread(HEADER.size + self._chunk_bytes, self._end)
            content = memoryview(raw)[HEADER.size :]
            header = _header(_CHUNK, self._group, self._chunks, self._content_bytes, self._chunk_bytes, crc32c(content))
            if len(content) != self._chunk_bytes or raw[: HEADER.size] != header:
                return
            self._write_chunk(content)

    def _publish(self) -> None:
        file = self._open_file()
        file.datasync()
        self._filesystem.rename(self._temporary, self._path)
        self.leave()
        self._filesystem.sync_directory(self._folder)

    def _write_chunk(self, rest: Payload) -> None:
        """Write a chunk that consists of the pending content and `rest`, without joining the two."""
        start, self._pending = memoryview(self._pending), bytearray()
        length = len(start) + len(rest)
        header = _header(_CHUNK, self._group, self._chunks, self._content_bytes, length, crc32c(rest, crc32c(start)))
        # Direct I/O needs whole sectors. A receiver writes everything, so that it can resume after each chunk.
        direct = length == CHUNK_BYTES and not self._receiving
        self._put([header, start, rest], multiple=SECTOR_BYTES if direct else 1)
        self._chunks += 1
        self._content_bytes += length
        if self._end - self._synced >= SYNC_BYTES:
            self._run(self._open_file().datasync)
            self._synced = self._end

    def _put(self, buffers: list[Payload], *, multiple: int = 1) -> None:
        """Write the buffers up to a file offset that is a multiple of `multiple`. The next call writes the rest."""
        buffers = [self._unwritten, *buffers]
        self._unwritten = _take_end(buffers, (self._end + sum(map(len, buffers))) % multiple)
        self._run(lambda: self._open_file().pwrite(buffers, self._end))
        self._end += sum(len(buffer) for buffer in buffers)

    def _open_file(self) -> File:
        if self._file is None:
            raise StorageFailed(f"{self._path} is closed and cannot be written")
        return self._file

    def _run(self, call: Callable[[], None]) -> None:
        try:
            call()
        except OSError as error:
            self.abort()
            if error.errno in NO_SPACE:
                raise StorageFull(f"no space for snapshot {self._path}: {error}") from error
            raise StorageFailed(f"writing snapshot {self._path}: {error}") from error


class SnapshotFiles:
    """The `SnapshotStore` implementation.

    The constructor deletes temporary files left by an earlier process, except for partially received snapshots.
    `receive` can resume one of those, and `sweep` deletes the others.
    """

    def __init__(
        self, filesystem: FileSystem, directory: str, *, read_only: bool = False, chunk_bytes: int = CHUNK_BYTES
    ) -> None:
        """Open the snapshot directory.

        Set `read_only` to read a directory that a server may be using. Simulations reduce `chunk_bytes` because their
        states are small. All nodes must use the same `chunk_bytes`.
        """
        self._impatient_filesystem = filesystem
        """A trial allocation is optional, so it must not wait for a file descriptor."""
        self._filesystem = filesystem = patient(filesystem)
        self._chunk_bytes = chunk_bytes
        self._directory = directory
        if read_only:
            return
        try:
            filesystem.mkdir(directory)
            for folder in filesystem.listdir(directory):
                if not folder.startswith("group-"):
                    continue
                for name in filesystem.listdir(f"{directory}/{folder}"):
                    if name.endswith(_TEMPORARY):
                        self._discard(f"{directory}/{folder}/{name}")
        except OSError as error:
            raise StorageFailed(f"opening the snapshots in {directory}: {error}") from error

    def available_bytes(self) -> int:
        return self._filesystem.free_bytes(self._directory) + self.file_bytes()

    def file_bytes(self) -> int:
        return self._filesystem.tree_bytes(self._directory)

    def volume_bytes(self) -> int:
        return self._filesystem.total_bytes(self._directory)

    def allocatable_bytes(self, wanted_bytes: int, precision_bytes: int) -> int | None:
        return allocatable_bytes(self._impatient_filesystem, f"{self._directory}/trial", wanted_bytes, precision_bytes)

    def create(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFile:
        return SnapshotFile(self._filesystem, self._directory, group, meta, chunk_bytes=self._chunk_bytes)

    def receive(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFile:
        return SnapshotFile(
            self._filesystem, self._directory, group, meta, receiving=True, chunk_bytes=self._chunk_bytes
        )

    def sweep(self, group: GroupId, keep_snapshot_id: str) -> None:
        """Delete the group's partially received snapshots, except for `keep_snapshot_id`."""
        folder = f"{self._directory}/group-{group}"
        try:
            if not self._filesystem.exists(folder):
                return
            for name in self._filesystem.listdir(folder):
                if name.endswith(_RECEIVING) and name != f"{keep_snapshot_id}{SUFFIX}{_RECEIVING}":
                    self._discard(f"{folder}/{name}")
        except OSError as error:
            raise StorageFailed(f"removing half-received snapshots in {folder}: {error}") from error

    def meta(self, group: GroupId, snapshot_id: str) -> SnapshotMeta:
        """Return the metadata from the file's manifest. Raises `SnapshotDamaged` if the file is corrupt or missing."""
        file, path = self._open(group, snapshot_id)
        try:
            return self._manifest(file, path, group, snapshot_id)[0]
        except OSError as error:
            raise StorageFailed(f"reading snapshot {path}: {error}") from error
        finally:
            file.close()

    def read(self, group: GroupId, snapshot_id: str, offset: int = 0) -> Iterator[memoryview]:
        """Yield the content from `offset` onwards in chunks. Raises `SnapshotDamaged` at the first corrupt chunk."""
        file, path = self._open(group, snapshot_id)
        try:
            meta, chunks = self._manifest(file, path, group, snapshot_id)
            skip = offset % self._chunk_bytes
            for number in range(offset // self._chunk_bytes, chunks):
                chunk = self._chunk(file, path, group, number, meta.size_bytes)
                if skip < len(chunk):
                    yield chunk[skip:]
                skip = 0
        except OSError as error:
            raise StorageFailed(f"reading snapshot {path}: {error}") from error
        finally:
            file.close()

    def verify(self, group: GroupId, meta: SnapshotMeta) -> None:
        """Read the whole file, and raise `SnapshotDamaged` if it is corrupt or does not match the log's `meta`."""
        said = self.meta(group, meta.snapshot_id)
        if (said.index, said.term) != (meta.index, meta.term):
            raise SnapshotDamaged(
                f"snapshot {meta.snapshot_id} of group {group} holds index {said.index} term {said.term}, the log "
                f"says index {meta.index} term {meta.term}"
            )
        for _ in self.read(group, meta.snapshot_id):
            pass

    def delete_older(self, group: GroupId, keep_snapshot_id: str, in_use: Collection[str] = ()) -> None:
        """Delete the group's snapshots except `keep_snapshot_id`, those `in_use`, and any readable newer one.

        Call this only after the log record of `keep_snapshot_id` is durable. If the file of `keep_snapshot_id` is
        unreadable, this raises `SnapshotDamaged` and deletes nothing.
        """
        keep = self.meta(group, keep_snapshot_id)
        folder = f"{self._directory}/group-{group}"
        try:
            for name in self._filesystem.listdir(folder):
                snapshot_id = name.removesuffix(SUFFIX)
                if name != snapshot_id and snapshot_id != keep_snapshot_id and snapshot_id not in in_use:
                    if self._index(group, snapshot_id) <= keep.index:
                        self._discard(f"{folder}/{name}")
        except OSError as error:
            raise StorageFailed(f"removing older snapshots in {folder}: {error}") from error

    def delete_unrecorded(self, group: GroupId, recorded_snapshot_id: str) -> None:
        """Delete the group's complete snapshots except `recorded_snapshot_id`, which is empty if the log records none.

        Call this only before an intact replica starts. Later, a newer file may be about to be recorded.
        """
        folder = f"{self._directory}/group-{group}"
        try:
            if not self._filesystem.exists(folder):
                return
            for name in self._filesystem.listdir(folder):
                if name.endswith(SUFFIX) and name != f"{recorded_snapshot_id}{SUFFIX}":
                    self._discard(f"{folder}/{name}")
        except OSError as error:
            raise StorageFailed(f"removing unrecorded snapshots in {folder}: {error}") from error

    # --- marking a state as incorrect -------------------------------------------------------------------------------

    def distrust(self, group: GroupId, reason: str) -> None:
        """Durably mark the group's snapshots as possibly incorrect. Raises `StorageFull` or `StorageFailed`."""
        folder = f"{self._directory}/group-{group}"
        path = f"{folder}/{_DISTRUSTED}"
        try:
            self._filesystem.mkdir(folder)
            if self._filesystem.exists(path):
                return
            file = self._filesystem.open(path, create=True)
            file.pwrite([reason.encode()[:REASON_BYTES_MAX]], 0)
            file.datasync()
            file.close()
            self._filesystem.sync_directory(folder)
        except OSError as error:
            if error.errno in NO_SPACE:
                raise StorageFull(f"no space for {path}: {error}") from error
            raise StorageFailed(f"writing {path}: {error}") from error

    def distrusted(self, group: GroupId) -> str:
        """Return the reason given to `distrust`, or an empty string if the group is not marked.

        The mark is valid even if a crash truncated the reason.
        """
        path = f"{self._directory}/group-{group}/{_DISTRUSTED}"
        try:
            if not self._filesystem.exists(path):
                return ""
            file = self._filesystem.open(path)
            try:
                return file.pread(REASON_BYTES_MAX, 0).decode(errors="replace") or "its state was found wrong"
            finally:
                file.close()
        except OSError as error:
            raise StorageFailed(f"reading {path}: {error}") from error

    def trust(self, group: GroupId) -> None:
        folder = f"{self._directory}/group-{group}"
        try:
            if self._filesystem.exists(f"{folder}/{_DISTRUSTED}"):
                self._filesystem.unlink(f"{folder}/{_DISTRUSTED}")
                self._filesystem.sync_directory(folder)
        except OSError as error:
            raise StorageFailed(f"removing {folder}/{_DISTRUSTED}: {error}") from error

    def delete_all(self, group: GroupId) -> None:
        """Delete every file of the group. Call this only after the replica's deletion is durable in the log."""
        folder = f"{self._directory}/group-{group}"
        try:
            if self._filesystem.exists(folder):
                for name in self._filesystem.listdir(folder):
                    self._discard(f"{folder}/{name}")
        except OSError as error:
            raise StorageFailed(f"removing snapshots in {folder}: {error}") from error

    def _discard(self, path: str) -> None:
        """Delete an unneeded file.

        Deleting can fail on a full copy-on-write file system. A later cleanup then retries.
        """
        try:
            self._filesystem.unlink(path)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise

    def _index(self, group: GroupId, snapshot_id: str) -> int:
        """Return the last index that the snapshot covers, or -1 if the snapshot is unreadable."""
        try:
            return self.meta(group, snapshot_id).index
        except SnapshotDamaged:
            return -1

    def _open(self, group: GroupId, snapshot_id: str) -> tuple[File, str]:
        path = snapshot_path(self._directory, group, snapshot_id)
        try:
            if not self._filesystem.exists(path):
                raise SnapshotDamaged(f"{path} is missing")
            return self._filesystem.open(path), path
        except OSError as error:
            raise StorageFailed(f"opening snapshot {path}: {error}") from error

    def _manifest(self, file: File, path: str, group: GroupId, snapshot_id: str) -> tuple[SnapshotMeta, int]:
        size = file.size()
        raw = file.pread(_LENGTH_AT_END.size, max(0, size - _LENGTH_AT_END.size))
        length = _LENGTH_AT_END.unpack(raw)[0] if len(raw) == _LENGTH_AT_END.size else 0
        at = size - _LENGTH_AT_END.size - length
        if not HEADER.size < length <= META_BYTES_MAX or at < 0:
            raise SnapshotDamaged(f"{path}: the file is truncated and has no manifest")
        raw = file.pread(length, at)
        frame = _parse(raw[: HEADER.size], path)
        body = raw[HEADER.size :]
        if frame.kind != _MANIFEST or frame.length != len(body) or crc32c(body) != frame.crc:
            raise SnapshotDamaged(f"{path}: its manifest does not verify")
        try:
            meta = decode_meta(body)
        except ValueError as error:
            raise SnapshotDamaged(f"{path}: its manifest can't be read: {error}") from error
        expected = frame.number * HEADER.size + meta.size_bytes
        if (frame.group, meta.snapshot_id, meta.size_bytes, at) != (group, snapshot_id, frame.offset, expected):
            raise SnapshotDamaged(
                f"{path}: its manifest describes snapshot {meta.snapshot_id!r} of group {frame.group}, "
                f"{meta.size_bytes} bytes in {frame.number} chunks"
            )
        return meta, frame.number

    def _chunk(self, file: File, path: str, group: GroupId, number: int, size_bytes: int) -> memoryview:
        start = number * self._chunk_bytes
        length = min(self._chunk_bytes, size_bytes - start)
        raw = file.pread(HEADER.size + length, number * HEADER.size + start)
        frame = _parse(raw[: HEADER.size], path)
        content = memoryview(raw)[HEADER.size :]
        said = (frame.kind, frame.group, frame.number, frame.offset, frame.length)
        if said != (_CHUNK, group, number, start, length) or len(content) != length or crc32c(content) != frame.crc:
            raise SnapshotDamaged(f"{path}: chunk {number} (content offset {start}) does not verify")
        return content
