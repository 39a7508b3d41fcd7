"""Lists the files of a directory, and computes the marks that identify them.

A file is identified by its contents, because a rotation reuses its name, a copy changes its inode, and a deletion frees
that inode for another file. A mark at an offset has digests of the file's head, which is its first two lines, and of
the bytes before that offset. One line would not be enough, because it may be a header that all files share.
"""

from __future__ import annotations

import codecs
import gzip
import hashlib
import os
import re
import stat
import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeAlias

from paramserver.wire.offsets import Mark

HEAD_BYTES_MAX = 4096
TAIL_BYTES = 1024
GZIP_ERRORS = (OSError, EOFError, zlib.error)
_MARKS_KEPT = 4
_PACKED = re.compile(rb"\x1f\x8b|BZh[1-9]1AY&SY|\xfd7zXZ|\x28\xb5\x2f\xfd|\x04\x22\x4d\x18|PK\x03\x04|\xff\x06\0\0sNa")
"""The signatures of gzip, bzip2, xz, Zstandard, LZ4, zip and Snappy."""
_TABULAR = (b"PAR1\x15", b"Obj\x01", b"ARROW1\0")
_WIDE = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)

Head: TypeAlias = tuple[int, str]
"""The length and the digest of a head."""


def digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def mark_at(descriptor: int, offset: int) -> Mark | None:
    """Return the mark of an open file, or None if the file is shorter than `offset`."""
    size = min(offset, TAIL_BYTES)
    if len(tail := os.pread(descriptor, size, offset - size)) < size:
        return None
    head = _head(os.pread(descriptor, min(offset, HEAD_BYTES_MAX), 0))
    return offset, f"{len(head)}:{digest(head)}:{digest(tail)}"


def head_in(mark: Mark) -> Head:
    length, head, _ = mark[1].split(":")
    return int(length), head


def tail_in(mark: Mark) -> str:
    return mark[1].split(":")[2]


def _head(start: bytes) -> bytes:
    second = start.find(b"\n", start.find(b"\n") + 1)
    return start if second < 0 else start[: second + 1]


class Unpacked(NamedTuple):
    """The head of a gzip file's contents, and the size that its trailer states."""

    head: Head
    size: int


@dataclass(slots=True, eq=False)
class File:
    """A file as a listing saw it. A file that has changed gets a new object."""

    name: str
    path: str
    stamp: tuple[int, ...]
    size: int
    lines_end: int
    """The offset after the last newline."""
    start: bytes
    """The bytes of the head."""
    head: Head
    page: str
    """A digest of the first HEAD_BYTES_MAX bytes, or "" if the file is shorter."""
    problem: str
    """Why the file is not a sequence of lines, if it is not."""
    unpacked: Unpacked | None = None
    selected: bool = False
    """Whether the pattern selects the file."""
    marks: dict[int, Mark | None] = field(default_factory=dict)

    @property
    def changed_ns(self) -> int:
        """When the file was last written or renamed."""
        return self.stamp[-1]

    def mark_at(self, offset: int) -> Mark | None:
        """Return None if the file is shorter or has vanished. Raises OSError."""
        if offset > self.size:
            return None
        if offset not in self.marks:
            if len(self.marks) >= _MARKS_KEPT:
                self.marks.clear()
            try:
                with open(self.path, "rb", buffering=0) as file:
                    self.marks[offset] = mark_at(file.fileno(), offset)
            except FileNotFoundError:
                return None
        return self.marks[offset]


@dataclass(frozen=True, slots=True)
class Listing:
    files: dict[str, File]
    """The selected files, and their neighbors, among which a rotated file may be. They are ordered by name."""
    failures: dict[str, OSError]
    """The errors of the files that could not be opened."""
    selected: set[str]


class Directory:
    """Opens only the files that have changed since its last listing."""

    def __init__(self, path: Path, pattern: str) -> None:
        self.path, self.pattern = path, pattern
        self._files: dict[str, File] = {}

    def listing(self) -> Listing:
        """Raises OSError if the directory cannot be read."""
        names = set(os.listdir(self.path))  # `glob` would take a missing directory for an empty one.
        prefix = len(os.path.join(self.path, ""))
        selected = {str(path)[prefix:] for path in self.path.glob(self.pattern) if not path.name.startswith(".")}
        for parent in {os.path.dirname(name) for name in selected} - {""}:
            names.update(os.path.join(parent, name) for name in os.listdir(self.path / parent))
        found = Listing({}, {}, selected)
        for name in sorted(names | selected):
            try:
                if (file := self._file(name)) is not None:
                    found.files[name], file.selected = file, name in selected
            except FileNotFoundError:
                continue
            except OSError as error:
                found.failures[name] = error
        self._files = dict(found.files)
        return found

    def forget(self, name: str) -> None:
        """Make the next listing open a file again. Coarse timestamps can hide a change."""
        self._files.pop(name, None)

    def _file(self, name: str) -> File | None:
        path = os.path.join(self.path, name)
        if not stat.S_ISREG((status := os.stat(path)).st_mode):
            return None
        stamp = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
        if (before := self._files.get(name)) is not None and before.stamp == stamp:
            return before
        with open(path, "rb", buffering=0) as file:
            data = file.read(min(status.st_size, HEAD_BYTES_MAX))
            lines_end = _end_of_lines(file.fileno(), status.st_size)
            unpacked = _unpacked(file) if data.startswith(b"\x1f\x8b") else None
        start, page = _head(data), digest(data) if len(data) == HEAD_BYTES_MAX else ""
        head = len(start), digest(start)
        return File(name, path, stamp, status.st_size, lines_end, start, head, page, _problem(start), unpacked)


def _unpacked(file: BinaryIO) -> Unpacked | None:
    try:
        file.seek(-4, os.SEEK_END)
        size = int.from_bytes(file.read(4), "little")
        file.seek(0)
        with gzip.GzipFile(fileobj=file) as contents:
            head = _head(contents.read(HEAD_BYTES_MAX))
    except GZIP_ERRORS:
        return None
    return Unpacked((len(head), digest(head)), size)


def _end_of_lines(descriptor: int, end: int) -> int:
    while end:
        start = max(0, end - HEAD_BYTES_MAX)
        if (at := os.pread(descriptor, end - start, start).rfind(b"\n")) >= 0:
            return start + at + 1
        end = start
    return 0


def _problem(start: bytes) -> str:
    if _PACKED.match(start):
        return "is compressed; unless its lines were read before, decompress it elsewhere, and move the result here"
    if start.startswith(_TABULAR):
        return "is a Parquet, Avro or Arrow file; convert it to lines"
    if start.startswith(_WIDE):
        return "is in UTF-16 or UTF-32; convert it to UTF-8"
    if b"\n" not in start and b"\r" in start[:-1]:
        return "ends its lines with CR; convert them to LF"
    return ""
