"""A source that reads the lines of append-only files."""

from __future__ import annotations

import codecs
import copy
import logging
import math
import os
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Self

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument, ParameterServerError, Unavailable
from paramserver.wire.offsets import Offsets, Partition
from paramserver.worker.api.streams.archives import Archives, Unread
from paramserver.worker.api.streams.directory import Directory, File, Listing, mark_at
from paramserver.worker.api.streams.patience import RETRY_S, Patience
from paramserver.worker.api.streams.survey import Survey
from paramserver.worker.transport.retry import check_timeout
from paramserver.worker.types.known_files import KnownFile, partition_of

log = logging.getLogger("paramserver")


@dataclass(slots=True)
class Tracking:
    """What the loop of one rank knows about the files. `FileReader` fills it, and the source adds what it sees."""

    follow: bool
    own: dict[Partition, KnownFile] = field(default_factory=dict)
    others: dict[Partition, KnownFile] = field(default_factory=dict)
    unconfirmed: set[Partition] = field(default_factory=set)
    survey: Survey = field(default_factory=lambda: Survey(Listing({}, {}, set()), ()))
    surveyed: list[KnownFile] = field(default_factory=list)
    """This rank's files as they were before the listing of `survey`."""
    archived: dict[Partition, Unread] = field(default_factory=dict)
    """Those of them that were compressed with lines that no listing had seen."""
    failing: bool = False

    def end_of(self, file: File) -> int:
        return file.lines_end if self.follow else file.size


class FileSource:
    """A directory of append-only files for `Model.stream`, with one file per partition and one event per line.

    An event is the bytes of a line without its LF or CRLF, and without a UTF-8 byte order mark. Blank lines are not
    events. An offset is a number of bytes. A line counts once its newline is written, or at once with `follow=False`.

    A file is identified by its contents, so you can rename, rotate and delete files. Its partition is named after the
    name under which it was first read, and a file such as `3.jsonl` is partition 3. Compressed files and copies are
    left out with a warning. Names that start with a dot are not selected.

    Args:
        directory: The directory, which every worker must be able to read.
        pattern: A glob pattern that selects the files, such as `"*.jsonl"`.
        name: The name under which the model stores its offsets. The default is the last component of `directory`.
        timeout: Seconds after which a file or a directory that cannot be read raises an error.
    """

    def __init__(
        self, directory: str | os.PathLike[str], pattern: str = "*", *, name: str | None = None, timeout: float = 30.0
    ) -> None:
        check_timeout(timeout, "FileSource")
        if not pattern or os.path.isabs(pattern):
            raise InvalidArgument(f"pattern={pattern!r}", "expected a relative pattern, such as '*.jsonl'")
        self._directory, self._timeout_s = Directory(Path(os.path.abspath(directory)), pattern), timeout
        self.name = name or self._directory.path.name
        self._begin(None)

    def _begin(self, tracking: Tracking | None) -> None:
        self._tracking = tracking
        self._named: dict[Partition, str] = {}
        """Each partition's file if there is no tracking, as under a source of the user's that wraps this one."""
        self._listing, self._was_listed = threading.Lock(), False
        self._opening, self._reading = Patience(self._timeout_s), Patience(self._timeout_s)
        self._warnings: set[str] = set()
        self._unfinished: list[str] = []
        """The files whose last line had no newline in the last listing."""
        self._turn = 0

    def _tracked(self, tracking: Tracking) -> Self:
        """Return a copy for one loop, so that several models can share this object."""
        source = copy.copy(self)
        source._directory = Directory(self._directory.path, self._directory.pattern)
        source._begin(tracking)
        return source

    def partitions(self) -> dict[int | str, range]:
        """Return the range of each file's lines.

        Raises:
            Unavailable: The directory does not exist, or it or a file could not be read for `timeout` seconds.
            FailedPrecondition: The permission to read them was denied, or a loop with `follow=False` finds only
                files in other formats.
        """
        with self._listing:
            return self._by_name() if self._tracking is None else self._by_contents(self._tracking)

    def read(self, starts: Offsets, count: int, stops: Offsets) -> dict[int | str, tuple[list[bytes], int]]:
        """Return up to `count` lines, equally from all files that have some. Raises the errors of `partitions`."""
        found: dict[Partition, tuple[list[bytes], int]] = {}
        names = {one: name for one in starts if (name := self._name_of(one, one in stops)) is not None}
        changed = [one for one, name in names.items() if self._may_have_more(name, starts[one])]
        self._turn = (self._turn + 1) % max(1, len(changed))  # `count` may be less than the number of files.
        for done, one in enumerate(changed[self._turn :] + changed[: self._turn]):
            share = math.ceil(count / (len(changed) - done))
            try:
                found[one] = self._read_file(one, names[one], starts[one], stops.get(one), share)
            except FileNotFoundError:
                continue  # The next listing shows whether it was renamed or deleted.
            except OSError as error:
                self._reading.failed(one, _unreadable(error))
                continue
            self._reading.passed(one)
            count -= len(found[one][0])
        return found

    def close(self) -> None:
        """Log each file whose last line was left unread. Raises nothing."""
        unfinished, self._unfinished = self._unfinished, []
        for path in unfinished:
            log.warning("the last line of %s has no newline yet, so it was not read", path)

    # --- listing

    def _by_contents(self, tracking: Tracking) -> dict[int | str, range]:
        # A read can advance a mark beyond the size that the listing finds, so the marks are taken first.
        own, others = [*tracking.own.copy().values()], [*tracking.others.values()]
        claims = [one for one in own if one.partition in tracking.unconfirmed]
        known = [*others, *(one for one in own if one.partition not in tracking.unconfirmed)]
        survey = Survey(self._list(), known, claims)
        if any(survey.is_missing(one) and not one.ended for one in own):
            survey = Survey(self._list(), known, claims)  # A listing can miss a file that is being renamed.
        listing, names = survey.listing, {one.name for one in own if not one.ended}
        names |= (listing.failures.keys() & listing.selected) - {one.name for one in others if not one.ended}
        failures = {name: _unreadable(error) for name, error in listing.failures.items() if name in names}
        archives = Archives(survey)
        unread = ((one.partition, archives.unread(one, follow=tracking.follow)) for one in own)
        tracking.archived = {one: archive for one, archive in unread if archive is not None}
        tracking.survey, tracking.surveyed, tracking.failing = survey, own, bool(failures)
        self._opening.only_failed(failures)
        if not (tracking.follow or own or others or survey.new or failures):
            _reject_other_formats(listing)
        files = (survey.found.get(one.partition) for one in own if tracking.follow)
        self._report(survey, [file for file in files if file is not None], archives.accounted_for(own, others))
        # An earlier loop with `follow=False` may have read a last line without a newline.
        marked = {one.partition: one.mark[0] for one in (*known, *claims) if one.mark is not None}
        return {one: range(max(tracking.end_of(file), marked.get(one, 0))) for one, file in survey.found.items()}

    def _by_name(self) -> dict[int | str, range]:
        survey = Survey(self._list(), ())
        for name in survey.listing.failures.keys() & survey.listing.selected:
            raise _unreadable(survey.listing.failures[name])
        files: dict[Partition, File] = {}
        empty = (one for one in survey.listing.files.values() if one.selected and not one.size)
        for file in (*survey.new, *empty):
            if (other := files.setdefault(partition := partition_of(file.name), file)) is not file:
                cause = f"the files {other.path} and {file.path} are both partition {partition!r}"
                raise InvalidArgument(cause, "pass a pattern that selects only one of them")
        self._named = {one: file.name for one, file in files.items()}
        self._report(survey, survey.new)
        return {one: range(file.lines_end) for one, file in files.items()}

    def _list(self) -> Listing:
        patience = Patience(self._timeout_s)
        while True:
            try:
                listing, self._was_listed = self._directory.listing(), True
                return listing
            except OSError as error:
                is_mistake = isinstance(error, FileNotFoundError | NotADirectoryError | PermissionError)
                if is_mistake and not self._was_listed:
                    raise _unreadable(error) from error
                patience.failed("listing", _unreadable(error))
                time.sleep(RETRY_S)

    def _report(self, survey: Survey, tailed: list[File], harmless: Collection[str] = ()) -> None:
        """Log each reason for leaving a file out, once for as long as it holds."""
        path, selected = self._directory.path, [one for one in survey.listing.files.values() if one.selected]
        left_out = (one for one in selected if one.problem and one.name not in harmless)
        warnings = {f"the stream leaves out {one.path}, which {one.problem}" for one in left_out}
        for name, original in survey.copies.items():
            warnings.add(f"the stream leaves out {path / name}, which is a copy of {original}")
        if not selected and not survey.found and not survey.listing.failures:
            warnings.add(f"no file in {path} matches the pattern {self._directory.pattern!r}")
        for warning in sorted(warnings - self._warnings):
            log.warning("%s", warning)
        self._warnings, self._unfinished = warnings, [one.path for one in tailed if one.lines_end < one.size]

    # --- reading

    def _name_of(self, partition: Partition, is_repeated: bool) -> str | None:
        """A new name counts only once the reader has compared it with all ledgers, except for an interrupted batch."""
        if self._tracking is None:
            return self._named.get(partition)
        known = (self._tracking.survey.found if is_repeated else self._tracking.own).get(partition)
        return None if known is None else known.name

    def _may_have_more(self, name: str, start: int) -> bool:
        try:
            return os.stat(os.path.join(self._directory.path, name)).st_size != start
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    def _read_file(
        self, partition: Partition, name: str, start: int, stop: int | None, count: int
    ) -> tuple[list[bytes], int]:
        tracking = self._tracking
        with open(os.path.join(self._directory.path, name), "rb") as file:
            inside_line = start > 0 and os.pread(file.fileno(), 1, start - 1) != b"\n"
            if tracking is None:
                if inside_line:
                    raise no_line_at(file.name, start)
                return _lines(file, start, stop, count, follow=True)
            lines, offset = _lines(file, start, stop, count, follow=tracking.follow)
            known, reached = tracking.own.get(partition) or tracking.others[partition], mark_at(file.fileno(), offset)
            # The check comes last, because the file may be truncated and filled again during the read.
            if reached is None or (known.mark is not None and mark_at(file.fileno(), known.mark[0]) != known.mark):
                self._directory.forget(name)
                return [], start
            if inside_line and lines:
                lines = _without_rest(file, start, lines)
        if partition in tracking.own and known.mark is not None and offset > known.mark[0]:
            tracking.own[partition] = known._replace(mark=reached)
        return lines, offset


def _lines(file: BinaryIO, offset: int, stop: int | None, count: int, *, follow: bool) -> tuple[list[bytes], int]:
    lines = list[bytes]()
    file.seek(offset)
    while len(lines) < count and (line := file.readline(-1 if stop is None else stop - offset)):
        is_complete = line.endswith(b"\n")
        if not is_complete and follow and offset + len(line) != stop:
            break
        event = line.removesuffix(b"\n").removesuffix(b"\r").removeprefix(codecs.BOM_UTF8)
        if event.strip():
            lines.append(event)
        offset += len(line)
        if not is_complete:
            break
    return lines, offset


def _without_rest(file: BinaryIO, start: int, lines: list[bytes]) -> list[bytes]:
    """Drop the rest of a line that was read before it was complete, because the line has already counted."""
    file.seek(start)
    if not file.readline().strip():
        return lines
    message = "the line at offset %d of %s grew after a loop with follow=False had read it; its rest is left out"
    log.warning(message, start, file.name)
    return lines[1:]


def _reject_other_formats(listing: Listing) -> None:
    """Keep a loop that can read none of its files from ending normally."""
    for file in listing.files.values():
        if file.selected and file.problem:
            raise FailedPrecondition(f"the stream has no file that it can read: {file.path} {file.problem}")


def no_line_at(path: str, offset: int) -> Gone:
    cause = f"no line of {path} starts at offset {offset}, so the file was truncated or replaced"
    return Gone(cause, "restore the file, or move it out of the directory")


def _unreadable(error: OSError) -> ParameterServerError:
    if isinstance(error, PermissionError):
        return FailedPrecondition(f"the stream cannot be read: {error}", "give this worker's user read permission")
    return Unavailable(f"the stream cannot be read: {error}", "check the path and its file system on this machine")
