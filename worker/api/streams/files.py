"""A source that reads the lines of append-only files."""

from __future__ import annotations

import codecs
import contextlib
import logging
import math
import os
from collections.abc import Collection
from pathlib import Path

from paramserver.errors import Gone, InvalidArgument, Unavailable
from paramserver.wire.offsets import Offsets, Partition

log = logging.getLogger("paramserver")

TAIL_BYTES = 4096
"""How much of a file is read at once in search of its last newline."""


class FileSource:
    """A directory of append-only files for `Model.stream`, with one file per partition and one event per line.

    An event is the bytes of a line without its LF or CRLF, and without a UTF-8 byte order mark. An offset is a number
    of bytes. A line counts once its newline is written. A file such as `3.jsonl` is partition 3, and any other file is
    identified by its name, so do not rename or copy files. Names that start with a dot are ignored.

    Args:
        directory: The directory, which every worker must be able to read.
        pattern: A glob pattern that selects the files, such as `"*.jsonl"`.
        name: The name under which the model stores its offsets. The default is the last component of `directory`.
    """

    def __init__(self, directory: str | os.PathLike[str], pattern: str = "*", *, name: str | None = None) -> None:
        self._directory, self._pattern = Path(os.path.abspath(directory)), pattern
        self.name = name or self._directory.name
        self._paths: dict[Partition, Path] = {}
        self._unfinished: set[Path] = set()
        """The files whose last line had no newline when it was read."""
        self._turn = 0

    def partitions(self) -> dict[int | str, range]:
        """Return the range of each file's complete lines. Raises Unavailable if the directory cannot be read."""
        paths: dict[Partition, Path] = {}
        try:
            os.scandir(self._directory).close()  # `glob` would take a missing directory for an empty one.
            for path in self._directory.glob(self._pattern):
                if path.name.startswith(".") or not path.is_file():
                    continue
                partition = int(path.stem) if path.stem.isascii() and path.stem.isdigit() else path.name
                if paths.setdefault(partition, path) != path:
                    cause = f"the files {paths[partition]} and {path} are both partition {partition!r}"
                    raise InvalidArgument(cause, "pass a pattern that selects only one of them")
            _reject_copies(paths.values())
            self._paths = self._paths | paths
            ends = {partition: _end_of_lines(path) for partition, path in paths.items()}
            return {partition: range(end) for partition, end in ends.items() if end is not None}
        except OSError as error:
            raise _unreadable(error) from error

    def read(self, starts: Offsets, count: int, stops: Offsets) -> dict[int | str, tuple[list[bytes], int]]:
        """Return up to `count` lines, equally from all files that have some. Raises Gone if a file was replaced."""
        found: dict[Partition, tuple[list[bytes], int]] = {}
        try:
            changed = [one for one, start in starts.items() if self._size(one, start) != start]
            self._turn = (self._turn + 1) % max(1, len(changed))  # `count` may be less than the number of files.
            for done, partition in enumerate(changed[self._turn :] + changed[: self._turn]):
                share = math.ceil(count / (len(changed) - done))
                found[partition] = self._lines(partition, starts[partition], stops.get(partition, math.inf), share)
                count -= len(found[partition][0])
        except OSError as error:
            raise _unreadable(error) from error
        return found

    def close(self) -> None:
        """Log each file whose last line was left unread. Raises nothing."""
        for path in sorted(self._unfinished):
            log.warning("the last line of %s has no newline yet, so it was not read", path)
        self._unfinished.clear()

    def _size(self, partition: Partition, start: int) -> int:
        """Return a file's size. A deleted file has nothing more to read, and the stream reports what it missed."""
        try:
            return self._paths[partition].stat().st_size
        except FileNotFoundError:
            return start

    def _lines(self, partition: Partition, offset: int, stop: float, count: int) -> tuple[list[bytes], int]:
        path, lines = self._paths[partition], list[bytes]()
        with path.open("rb") as file:
            file.seek(max(0, offset - 1))
            if offset and file.read(1) != b"\n":
                cause = f"no line of {path} starts at offset {offset}, so the file was truncated or replaced"
                raise Gone(cause, "restore the file, and only append to it")
            self._unfinished.discard(path)
            while len(lines) < count and offset < stop and (line := file.readline()):
                if not line.endswith(b"\n"):
                    self._unfinished.add(path)
                    break
                event = line[:-1].removesuffix(b"\r")
                lines.append(event if offset else event.removeprefix(codecs.BOM_UTF8))
                offset += len(line)
        return lines, offset


def _reject_copies(paths: Collection[Path]) -> None:
    """Reject a file such as `0.jsonl.bak` or `app.log.1` beside its original, because its events would count twice."""
    known = set(paths)
    for path in paths:
        for original in (path.with_suffix(""), path.with_name(path.name.rstrip("~") or path.name)):
            if original != path and original in known:
                cause = f"{path} looks like a copy of {original}, whose events would then count twice"
                raise InvalidArgument(cause, "pass a pattern that selects only the partitions, such as '*.jsonl'")


def _end_of_lines(path: Path) -> int | None:
    """Return the offset after a file's last newline, or None if the file was just deleted."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        end = file.seek(0, os.SEEK_END)
        while end:
            start = file.seek(max(0, end - TAIL_BYTES))
            if (at := file.read(end - start).rfind(b"\n")) >= 0:
                return start + at + 1
            end = start
        return 0
    return None


def _unreadable(error: OSError) -> Unavailable:
    return Unavailable(f"the stream cannot be read: {error}", "check the path and its permissions on this machine")
