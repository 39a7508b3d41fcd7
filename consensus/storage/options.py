"""Options of the log.

Owns `WalOptions`. Invariant: what `validate` accepts can be used as it is. Must not know: how segments are used.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.storage.wal.batches import ALIGN_BYTES

SEGMENT_BYTES_MIN = 4 * ALIGN_BYTES
LOG_MULTIPLE, LOG_BYTES = 8, 512 << 20
"""Between two snapshots a group writes this multiple of its state's size, but at most `LOG_BYTES` or the state's size,
whichever is more. These are the runtime's defaults; here they only decide how many files are worth keeping."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalOptions:
    """All sizes in bytes."""

    segment_bytes: int = 64 << 20
    """Size of a segment file. A batch that is larger gets a file of its own size."""
    flush_bytes_max: int = 8 << 20
    """Records of one batch. More records make several batches; a larger record is a batch by itself."""
    spare_segments: int = 1
    """Segment files kept ready, either new and filled with zeros or recycled; when nothing is written, one more. If
    there is none when the log needs the next segment, the log waits until one is made."""
    retired_segments_max: int = 8
    """Files without live entries that are kept to be recycled; or as many as the log has needed before, if that is
    more, unless the disk is full. The others are removed, and so are those beyond `retired_limit`."""
    retired_bytes_min: int = 64 << 20
    """Files of this total size may be kept for recycling however small the groups' states are."""
    held_segments_max: int = 8
    """Live entries may be spread over this many segments more than they would fill. Beyond that, the live entries of
    the segment that holds the least are written again, which frees it, if they take little space. Beyond two such
    segments this is done already if they take next to nothing, because for each segment that is not free another one
    must be made and filled with zeros while training begins."""
    reserve_bytes: int = 4 << 20
    """Size of a file that is kept for hard state, no-ops and configurations when the disk is full: 1024 batches."""
    open_copy_bytes_max: int = 8 << 20
    """A log with at most this much live payload is copied as a whole when it is opened."""
    recovered_bytes_max: int = 4 << 20
    """Payload of each group's newest entries that is in memory after the log was opened. The rest is read when it is
    needed."""

    def retired_limit(self, snapshot_bytes: Iterable[int]) -> int:
        """How many files are worth keeping for groups with snapshots of these sizes: twice the log that they write
        between snapshots. The limit falls when a model is deleted, which returns the space."""
        log_bytes = sum(min(LOG_MULTIPLE * size, max(LOG_BYTES, size)) for size in snapshot_bytes)
        return max(self.retired_bytes_min, 2 * log_bytes) // self.segment_bytes

    def validate(self) -> None:
        """Raises `ValueError` that lists all problems."""
        problems = []
        for name in ("segment_bytes", "reserve_bytes"):
            size = getattr(self, name)
            if size < SEGMENT_BYTES_MIN or size % ALIGN_BYTES:
                problems.append(
                    f"{name} is {size}; at least {SEGMENT_BYTES_MIN} and a multiple of {ALIGN_BYTES} is needed"
                )
        if self.reserve_bytes > self.segment_bytes:
            problems.append(f"reserve_bytes {self.reserve_bytes} is more than segment_bytes {self.segment_bytes}")
        if not 0 < self.flush_bytes_max < 2**32:
            problems.append(f"flush_bytes_max is {self.flush_bytes_max}; 1 to {2**32 - 1} is possible")
        for name in (
            "spare_segments",
            "retired_segments_max",
            "retired_bytes_min",
            "held_segments_max",
            "open_copy_bytes_max",
            "recovered_bytes_max",
        ):
            if getattr(self, name) < 0:
                problems.append(f"{name} is {getattr(self, name)}; it can't be negative")
        if problems:
            raise ValueError("; ".join(problems))
