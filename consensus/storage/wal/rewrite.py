"""Select nearly empty log segments and read their live entries, so that `Wal` can copy them and recycle the files.

An entry is *live* until it is overwritten or released after a snapshot. All groups share the log's segment files.
Without copying, a few live entries of an idle group could keep a whole segment in use indefinitely (W4 segment-heads).

Invariants:

* All live entries of a segment are read and verified before any of them is copied.
* A corrupt segment is left untouched, so that the next start can determine what was lost.
* A segment's live entries are copied only if they fill at most a quarter of it, so that copying does not grow the log.

`gather` may run on a different thread from the other methods.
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
"""A segment is eligible if its live entries fill at most 1/4 of it."""
LITTLE_SHARE = 64
"""A segment whose live entries fill at most 1/64 of it is very cheap to free.

Such a segment is freed early, even before the log has more than `held_max` surplus segments. If it stayed in use, its
file could not be recycled, and the log would have to create and zero-fill a new file.
"""
HELD_IN_VAIN_MAX = 2
READ_BYTES = 64 << 10
"""The minimum size of a read. Small entries are usually adjacent, so one read covers many of them."""


@dataclass(frozen=True, slots=True)
class RewriteCandidate:
    """A segment that was chosen to be freed.

    `entries` holds the (group, index, payload offset) of each entry that was live at the time of the choice.
    """

    segment: int
    entries: tuple[tuple[GroupId, int, int], ...]


@dataclass(frozen=True, slots=True)
class LiveRecords:
    segment: int
    entries: tuple[tuple[GroupId, Entry], ...]


class SegmentRewriter:
    """The state of the rewrite, which frees one segment at a time.

    `choose` selects a segment, `gather` reads its live entries, and `take` returns them to be copied.
    """

    def __init__(self, filesystem: FileSystem, directory: str, *, held_max: int, segment_bytes: int) -> None:
        self._filesystem = patient(filesystem)
        self._directory = directory
        self._held_max = held_max
        self._segment_bytes = segment_bytes
        self._lock = threading.Lock()
        self._wanted: RewriteCandidate | None = None
        self.gathered: LiveRecords | None = None
        """The entries that `take` will return."""
        self._left_alone: set[int] = set()

    @property
    def segment(self) -> int:
        """The number of the segment being rewritten, or 0 if there is none. That segment must not be recycled."""
        wanted, gathered = self._wanted, self.gathered
        return wanted.segment if wanted is not None else gathered.segment if gathered is not None else 0

    @property
    def unread(self) -> bool:
        """Whether `gather` has a segment to read."""
        return self._wanted is not None

    def choose(self, segments: Sequence[SegmentRow], groups: Mapping[GroupId, LiveLog]) -> None:
        """Select the segment with the fewest live bytes, if the log has many more segments than its live entries need.

        A log that is long only because it has many live entries is not rewritten.
        """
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
            self._wanted, self.gathered = None, gathered

    def _read(self, wanted: RewriteCandidate) -> LiveRecords | None:
        """Read only the regions that contain live entries. Return None if any entry is unreadable."""
        try:
            file = self._filesystem.open(segment_path(self._directory, wanted.segment))
            try:
                return LiveRecords(wanted.segment, tuple(_entries_of(file, wanted)))
            finally:
                file.close()
        except OSError, _Unverified:
            self._left_alone.add(wanted.segment)
            return None

    def take(self) -> LiveRecords | None:
        """Return the entries that `gather` has read, or None if there are none. Each result is returned only once."""
        with self._lock:
            gathered, self.gathered = self.gathered, None
            return gathered


def _live_in(segment: int, groups: Mapping[GroupId, LiveLog]) -> Iterable[tuple[GroupId, int, int]]:
    for group in groups.values():
        for run in group.runs:
            if run.segment == segment:
                for index in range(run.first, run.last + 1):
                    place = group.place(index, run.term)
                    assert place is not None, "every entry in a run must be live"
                    yield group.group, index, place[1]


def _entries_of(file: File, wanted: RewriteCandidate) -> Iterator[tuple[GroupId, Entry]]:
    """Yield the candidate's entries in file order. Raises `_Unverified` if an entry fails verification."""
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
    """The entry is corrupt or is not at the expected location."""
