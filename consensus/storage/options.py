"""Define the options of the write-ahead log.

The log is a sequence of fixed-size files called segments. An entry is *live* as long as the log must keep it. A segment
without live entries is *retired*, and its file can be recycled as a new segment.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.storage.wal.batches import ALIGN_BYTES

SEGMENT_BYTES_MIN = 4 * ALIGN_BYTES
LOG_MULTIPLE, LOG_BYTES = 32, 512 << 20
"""The parameters for estimating how much log a group writes between two snapshots.

The estimate is `LOG_MULTIPLE` times the size of the group's state, capped at the larger of `LOG_BYTES` and the state's
size. It only determines how many retired files are kept.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalOptions:
    """The options of the log. All sizes are in bytes."""

    segment_bytes: int = 64 << 20
    """The size of a segment file. A larger batch gets a file that is sized to fit."""
    flush_bytes_max: int = 8 << 20
    """The maximum size of the records in one batch.

    More records are split into several batches, and a single larger record gets its own batch.
    """
    large_batch_bytes: int = 256 << 10
    """While batches have this size, new segments are not filled with zeros.

    The zeros make each sync slightly faster, which matters only for small batches, but they double the bytes written.
    """
    spare_segments: int = 1
    """The number of segment files to prepare in advance. One more is prepared while the log is idle.

    A spare is either recycled or newly allocated. If the log needs a segment and has no spare, the write waits
    until a file is created.
    """
    retired_segments_max: int = 8
    """The usual limit on the number of retired files that the log keeps for recycling.

    The log keeps more than this if it has needed more files in the past and the disk is not full. It never keeps more
    than `retired_limit` retired files, and deletes the rest.
    """
    retired_bytes_min: int = 64 << 20
    """`retired_limit` always allows this many bytes of retired files. This matters when snapshots are very small."""
    held_segments_max: int = 8
    """The number of excess segments that the log tolerates.

    Packed together, the live entries would fill a certain number of segments. Any further segments are excess. With
    more excess segments than this, the log frees its emptiest segment by copying the live entries out of it, provided
    that the segment is at most one quarter full.

    A segment that is at most 1/64 full is freed earlier, as soon as there are more than two excess segments. Each
    excess segment forces the log to create and zero-fill another file, which slows the start of training.
    """
    reserve_bytes: int = 4 << 20
    """The size of the file reserved for hard state, no-ops and configurations on a full disk.

    The default holds 1024 batches.
    """
    open_copy_bytes_max: int = 8 << 20
    """If the live payloads total at most this size, opening the log copies all of them into a new segment."""
    recovered_bytes_max: int = 4 << 20
    """At startup, each group loads the payloads of its newest entries, up to this total size.

    Older payloads are read on demand.
    """

    def retired_limit(self, snapshot_bytes: Iterable[int]) -> int:
        """Return the maximum number of retired files to keep, given the size of each group's snapshot.

        The retired files may hold twice the amount of log that the groups write between snapshots. Deleting a model
        shrinks its group's snapshot, which lowers this limit and frees disk space.
        """
        log_bytes = sum(min(LOG_MULTIPLE * size, max(LOG_BYTES, size)) for size in snapshot_bytes)
        return max(self.retired_bytes_min, 2 * log_bytes) // self.segment_bytes

    def validate(self) -> None:
        """Raise a `ValueError` that lists every invalid option, if there is any."""
        problems = []
        for name in ("segment_bytes", "reserve_bytes"):
            size = getattr(self, name)
            if size < SEGMENT_BYTES_MIN or size % ALIGN_BYTES:
                problems.append(
                    f"{name} is {size}; it must be at least {SEGMENT_BYTES_MIN} and a multiple of {ALIGN_BYTES}"
                )
        if self.reserve_bytes > self.segment_bytes:
            problems.append(f"reserve_bytes {self.reserve_bytes} is more than segment_bytes {self.segment_bytes}")
        if not 0 < self.flush_bytes_max < 2**32:
            problems.append(f"flush_bytes_max is {self.flush_bytes_max}; it must be between 1 and {2**32 - 1}")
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
