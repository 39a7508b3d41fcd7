"""Frees old segments with few live entries: these are written again, so that one idle group never keeps the log from
being recycled (W4 segment-heads).

Owns which segment is next, and the entries that were read from it. Invariants: all live entries of a segment are read
and checked before any of them is written again; a segment with damage is not touched, so that the next start can find
out what is lost; entries are written again only if they take at most a quarter of a segment, so that the log does not
grow. Must not know: how copies are written, when segments are free.

`gather` may run on another thread than the rest.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Entry, EntryKind, GroupId
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.wal.live_entries import LiveLog
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, decode_header
from paramserver.consensus.storage.wal.segments import segment_path
from paramserver.consensus.storage.wal.tables import SegmentRow

LIVE_SHARE = 4
"""Live entries are written again if they take at most 1/4 of a segment."""
LITTLE_SHARE = 64
"""If they take at most 1/64, that costs next to nothing, and is done before there are many such segments: each of them
is one more file to make and to fill with zeros."""
HELD_IN_VAIN_MAX = 2
READ_BYTES = 64 << 10
"""Bytes read at a time, because small entries are mostly next to each other."""


@dataclass(frozen=True, slots=True)
class RewriteCandidate:
    """A segment, and the entries that were live in it when it was chosen: (group, index, offset of the payload)."""

    segment: int
    entries: tuple[tuple[GroupId, int, int], ...]


@dataclass(frozen=True, slots=True)
class LiveRecords:
    segment: int
    entries: tuple[tuple[GroupId, Entry], ...]


class SegmentRewriter:
    """Frees one segment at a time."""

    def __init__(self, filesystem: FileSystem, directory: str, *, held_max: int, segment_bytes: int) -> None:
        self._filesystem = patient(filesystem)
        self._directory = directory
        self._held_max = held_max
        self._segment_bytes = segment_bytes
        self._lock = threading.Lock()
        self._wanted: RewriteCandidate | None = None
        self._gathered: LiveRecords | None = None
        self._left_alone: set[int] = set()

    @property
    def segment(self) -> int:
        """The segment that is being read, or was read and is not written again yet. It must not be recycled. 0:
        none."""
        wanted, gathered = self._wanted, self._gathered
        return wanted.segment if wanted is not None else gathered.segment if gathered is not None else 0

    @property
    def unread(self) -> bool:
        """Whether `gather` has something to do."""
        return self._wanted is not None

    def choose(self, segments: Sequence[SegmentRow], groups: Mapping[GroupId, LiveLog]) -> None:
        """Choose the segment with the fewest live bytes, if there are too many segments for the live entries. A log
        that is long because it holds many live entries is not written again."""
        if len(segments) <= min(self._held_max, HELD_IN_VAIN_MAX) or self.segment:
            return
        live_bytes = dict.fromkeys((row.number for row in segments), 0)
        for group in groups.values():
            for run in group.runs:
                if run.segment in live_bytes:
                    live_bytes[run.segment] += run.size_bytes
        in_vain = len(segments) - sum(live_bytes.values()) // self._segment_bytes
        if in_vain <= min(self._held_max, HELD_IN_VAIN_MAX):
            return
        share = LIVE_SHARE if in_vain > self._held_max else LITTLE_SHARE
        candidates = [row for row in segments if row.number not in self._left_alone]
        row = min(candidates, key=lambda row: live_bytes[row.number], default=None)
        if row is not None and live_bytes[row.number] <= self._segment_bytes // share:
            with self._lock:
                self._wanted = RewriteCandidate(row.number, tuple(_live_in(row.number, groups)))

    def gather(self) -> None:
        """Read the live entries of the chosen segment, if there is one."""
        wanted = self._wanted
        if wanted is None:
            return
        gathered = self._read(wanted)
        with self._lock:
            self._wanted, self._gathered = None, gathered

    def _read(self, wanted: RewriteCandidate) -> LiveRecords | None:
        """Read the live entries and a little around them, because most of the segment is not live."""
        try:
            file = self._filesystem.open(segment_path(self._directory, wanted.segment))
            try:
                return LiveRecords(wanted.segment, tuple(_entries_of(file, wanted)))
            finally:
                file.close()
        except (OSError, _Unverified):
            self._left_alone.add(wanted.segment)
            return None

    def take(self) -> LiveRecords | None:
        """The entries that were read, to be written again; each is returned once."""
        with self._lock:
            gathered, self._gathered = self._gathered, None
            return gathered


def _live_in(segment: int, groups: Mapping[GroupId, LiveLog]) -> Iterable[tuple[GroupId, int, int]]:
    for group in groups.values():
        for run in group.runs:
            if run.segment == segment:
                for index in range(run.first, run.last + 1):
                    place = group.place(index, run.term)
                    assert place is not None, "what a run names is live"
                    yield group.group, index, place[1]


def _entries_of(file: File, wanted: RewriteCandidate) -> Iterator[tuple[GroupId, Entry]]:
    """The entries in the order of their offsets. Raises `_Unverified`."""
    segment, base, data = wanted.segment, 0, b""
    for group, index, offset in sorted(wanted.entries, key=lambda entry: entry[2]):
        at = offset - HEADER_BYTES
        if offset > base + len(data):
            base, data = at, file.pread(READ_BYTES, at)
        header = decode_header(data, at, segment, base=base)
        if header is None or header.kind not in (Kind.ENTRY, Kind.COPY):
            raise _Unverified
        if header.end > base + len(data):
            base, data = at, file.pread(header.end - at, at)
        payload = data[offset - base : header.end - base]
        if (header.group, header.index) != (group, index) or crc32c(payload) != header.crc:
            raise _Unverified
        yield group, Entry(header.term, index, EntryKind(header.detail), payload, header.crc)


class _Unverified(Exception):
    """The entry is damaged, or not at that place."""
