"""Decide when a group needs a snapshot, write it, and release the log entries that it covers.

The steps must happen in this order (W6 snapshot-order, bug: log_released_before_record):

1. The apply thread takes a *capture*, which is a fixed view of the state. This is fast, because large data is shared
copy-on-write.
2. The capture is written piece by piece on the files thread, while entries continue to be applied.
3. The file is synced and renamed.
4. A record of the snapshot becomes durable in the log.
5. The covered entries are released.

For example, a group has a snapshot at index 100 and writes a new one at index 500. If the node crashes before step 4
completes, recovery uses snapshot 100 and replays the log from entry 101. If it crashes later, recovery uses snapshot
500. If step 5 came before step 4, a crash between them could leave a log that names snapshot 100 but lacks entries 101
to 500.

Invariants:

* A node writes one snapshot at a time.
* A snapshot is never recorded if a newer one has been installed in the meantime.
* The capture retains old data that later entries overwrite. Applying pauses when that data reaches a memory budget. It
  resumes when the writer makes progress, or when the snapshot is abandoned for being too slow.
* The capture is always released, whether the snapshot succeeds or not. The file is deleted unless the snapshot was
  recorded.

Writing is rate-limited and gives priority to the log. Each piece waits a limited time for pending log writes, except
while applying is paused. If the log never pauses, `disk_share.py` makes it wait for the snapshot in turn.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from enum import Enum

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, SnapshotMeta
from paramserver.consensus.runtime.machine import AppliedBatch, Capture, MachineHost
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.rate_limit import RateLimit
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.interface import GroupAppend, SnapshotFileWriter

_log = logging.getLogger(__name__)


class _Step(Enum):
    MORE = 1
    WRITTEN = 2
    NO_SPACE = 3


@dataclass(slots=True)
class _Work:
    """The progress of the snapshot that is being written."""

    number: int
    capture: Capture
    progress_ms: int
    busy: bool = False
    """Whether a job for this snapshot is queued or running on the files thread."""
    written: bool = False
    over: bool = False
    # Only the files thread changes these fields.
    writer: SnapshotFileWriter | None = None
    piece_bytes: int = 0
    """The size of the most recently written piece."""


class SnapshotWriter:
    """The snapshot writer of one replica.

    `kept_for` returns the first log index that a peer needs in order to catch up, or None. `resume` continues
    applying postponed entries. `newest_bytes` is the size of the snapshot that the replica started from.
    """

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        core: Core,
        machine: MachineHost,
        kept_for: Callable[[], int | None],
        recorded: Callable[[SnapshotMeta], None],
        resume: Callable[[], None],
        newest_bytes: int = 0,
    ) -> None:
        self._services = services
        self._group = group
        self._core = core
        self._machine = machine
        self._kept_for = kept_for
        self._on_recorded = recorded
        self._resume = resume
        self._rate_limit = RateLimit(services.options.snapshot_bytes_per_s)
        self._sizes: deque[tuple[int, int]] = deque()
        """The index and size in bytes of each applied entry that may still be in the log."""
        self._since_bytes = self._since_entries = 0
        """The size and number of the entries applied since the last snapshot."""
        self.state_bytes = self._stored_bytes = self._captured_bytes = newest_bytes
        """The sizes of the current state, the state in the newest snapshot, and the most recently captured state."""
        self._largest_bytes = newest_bytes
        """The largest size that the state has had since the newest snapshot was started."""
        self._wanted = False
        self._not_before_ms = 0
        self._number = 0
        """The sequence number of the most recently started snapshot."""
        self._work: _Work | None = None
        self._applying_waits = False
        self._waits_since_ms = 0
        self.active = False
        self.releases_log = True
        """Whether the entries that a new snapshot covers are released from the log.

        This is false while the state may be incorrect, so that lagging followers can compute their state from the log
        instead of copying this replica's state.
        """
        self.written = 0
        """The number of snapshots recorded since this replica began running."""

    # --- deciding when to write -------------------------------------------------------------------------------------

    def applied(self, batch: AppliedBatch) -> None:
        services, state_bytes = self._services, batch.state_bytes
        self._sizes.extend(batch.sizes)
        for _, size in batch.sizes:
            self._since_bytes += size
        self._since_entries += len(batch.sizes)
        self.state_bytes, self._largest_bytes = state_bytes, max(self._largest_bytes, state_bytes)
        if state_bytes < self._stored_bytes and self._has_shrunk():
            self.want(SnapshotReason.STATE_SHRANK)
        elif services.options.snapshot_due(
            log_bytes=self._since_bytes,
            entries=self._since_entries,
            state_bytes=state_bytes,
            groups=len(services.groups),
        ):
            self.want(SnapshotReason.LOG_GREW)
        if batch.waits:
            self._hold_up(progress=bool(batch.sizes))
        else:
            self._applying_waits = False
            self._waits_since_ms = 0

    @property
    def pending(self) -> bool:
        """Whether a snapshot is being written or is waiting for its turn."""
        return self._wanted or self.active

    def _has_shrunk(self) -> bool:
        return self._services.options.has_shrunk(self._stored_bytes, self.state_bytes)

    def want(self, reason: SnapshotReason, *, urgent: bool = False) -> None:
        """Write a snapshot as soon as no other group of the node is writing one.

        After a failure, an `urgent` request waits for only a tenth of `snapshot_retry_ms`.
        """
        earlier_ms = self._services.options.snapshot_retry_ms * 9 // 10 if urgent else 0
        if self.pending or self._services.clock.now_ms() < self._not_before_ms - earlier_ms:
            return
        _log.debug("group %d: a snapshot will be written, because %s", self._group, reason.value)
        self._wanted = True
        self._services.writing.acquire(self._begin)

    def _begin(self) -> bool:
        if not self._wanted:
            return False
        self._wanted = False
        self.active = True
        self._since_bytes = self._since_entries = 0
        self._number += 1
        number = self._number
        self._services.run(
            self._services.apply_thread,
            lambda: self._machine.capture(number),
            lambda capture: self._captured(number, capture),
        )
        return True

    # --- writing ----------------------------------------------------------------------------------------------------

    def _captured(self, number: int, capture: Capture | None) -> None:
        if not self.active or number != self._number:
            self._release(number)  # The snapshot was cancelled in the meantime.
            return
        if capture is None:
            self._end()
            return
        self._captured_bytes = self.state_bytes
        self._since_bytes = self._since_entries = 0  # The capture covers the entries that were queued before it.
        self._work = _Work(number, capture, self._services.clock.now_ms())
        self._next(self._work)

    def _release(self, number: int) -> None:
        self._services.threads.run(self._services.apply_thread, lambda: self._machine.release(number), lambda _: None)

    def _next(self, work: _Work) -> None:
        """Write the next piece, unless the rate limit or pending log writes prevent it. A later tick then retries."""
        if work.over or work.busy or work.written or not self._may_write(work):
            return
        work.busy = True
        self._services.run(FILES_THREAD, lambda: self._write_piece(work), lambda step: self._piece_done(work, step))

    def _may_write(self, work: _Work) -> bool:
        now_ms = self._services.clock.now_ms()
        if not self._rate_limit.may(now_ms):
            return False
        patience_ms = self._services.options.snapshot_yield_ms
        if self._applying_waits or now_ms - work.progress_ms >= patience_ms:
            return True
        return not self._services.log_busy()

    def _write_piece(self, work: _Work) -> _Step:
        """Write one piece of the snapshot. This runs on the files thread."""
        work.piece_bytes = 0
        if work.over:
            return _Step.MORE
        try:
            if work.writer is None:
                work.writer = self._services.store.create(self._group, work.capture.meta)
            for chunk in work.capture.chunks:
                work.writer.write(chunk)
                work.piece_bytes += chunk.nbytes if isinstance(chunk, memoryview) else len(chunk)
                if work.piece_bytes >= self._services.options.snapshot_piece_bytes:
                    return _Step.MORE
        except StorageFull:
            return _Step.NO_SPACE
        return _Step.WRITTEN

    def _piece_done(self, work: _Work, step: _Step) -> None:
        work.busy = False
        if work.over:
            return
        now_ms = self._services.clock.now_ms()
        work.progress_ms = now_ms
        self._rate_limit.took(work.piece_bytes, now_ms)
        self._services.writer.note_load(work.piece_bytes)
        self._services.share.snapshot_grew(work.piece_bytes)
        if step is _Step.NO_SPACE:
            self._give_up("snapshot_no_space")
            return
        if step is _Step.WRITTEN:
            work.written = True
            self._release(work.number)
        if self._applying_waits:
            self._applying_waits = False
            self._resume()
        if step is _Step.WRITTEN:
            self._services.run(FILES_THREAD, lambda: _commit(work), lambda meta: self._file_durable(work, meta))
        else:
            self._next(work)

    def _hold_up(self, *, progress: bool) -> None:
        """Note that entries cannot be applied until this writer makes progress.

        `progress` is true if any entry was applied since the last call.
        """
        now_ms = self._services.clock.now_ms()
        if progress or not self._waits_since_ms:
            self._waits_since_ms = now_ms
        self._applying_waits = True
        if self._work is None or self._work.written:
            # The snapshot finished while the batch was being applied, so applying can resume immediately.
            self._applying_waits = False
            self._resume()
        else:
            self._next(self._work)

    def tick(self, now_ms: int) -> None:
        work = self._work
        if work is None:
            return
        wait_ms = self._services.options.snapshot_wait_ms
        if self._applying_waits and now_ms - max(work.progress_ms, self._waits_since_ms) >= wait_ms:
            self._give_up("snapshot_too_slow")
        else:
            self._next(work)

    def _give_up(self, reason: str) -> None:
        """Abandon the snapshot, and start no other for `snapshot_retry_ms`."""
        options, now_ms = self._services.options, self._services.clock.now_ms()
        self._services.dropped[reason] += 1
        self._not_before_ms = now_ms + options.snapshot_retry_ms
        self.cancel()

    def cancel(self) -> None:
        """Cancel any snapshot in progress, releasing its capture and deleting its temporary file."""
        self._wanted = False
        work, self._work = self._work, None
        if work is not None and not work.over:
            work.over = True
            if not work.written:
                self._release(work.number)
            self._services.threads.run(FILES_THREAD, lambda: _abort(work), lambda _: None)
        if self._applying_waits:
            self._applying_waits = False
            self._resume()
        if self.active:
            self._end()

    # --- recording --------------------------------------------------------------------------------------------------

    def _file_durable(self, work: _Work, meta: SnapshotMeta | None) -> None:
        if work.over:
            return
        self._work = None
        if meta is None:
            self._give_up("snapshot_no_space")
            return
        if self._core.status().snapshot_index > meta.index:
            # A newer snapshot from the leader was installed in the meantime, and its record must remain the latest.
            self._end()
            return
        self.record(meta, lambda: self._was_recorded(work.number), local=True)

    def record(self, meta: SnapshotMeta, done: Callable[[], None], *, local: bool = False) -> None:
        """Record a snapshot in the log, and then release the entries that it covers.

        The snapshot's file must already be durable. A `local` snapshot is one that this replica has written.
        """

        def recorded() -> None:
            with self._services.event_scope() as running:
                if running:
                    self._recorded(meta, done)

        overtakes = local and meta.index <= self._core.status().flushed_index
        self._services.share.submit(GroupAppend(group=self._group, install=meta, overtakes=overtakes), recorded)

    def _recorded(self, meta: SnapshotMeta, done: Callable[[], None]) -> None:
        """Release the log after the snapshot's record has become durable.

        If an earlier snapshot has the same index, the new snapshot replaces it, because the earlier file may be
        corrupt.
        """
        if self._core.status().snapshot_index > meta.index:
            done()
            return
        self.release_log(meta, self._keep_from(meta))
        self.written += 1
        done()
        self._on_recorded(meta)

    def release_log(self, meta: SnapshotMeta, keep_from: int) -> None:
        """Release the entries below `keep_from`, which the recorded snapshot covers."""
        self._core.compact(meta, keep_from=keep_from)
        self.forget_below(keep_from)
        self._services.writer.release(self._group, keep_from)

    def _was_recorded(self, number: int) -> None:
        """Finish the snapshot with that number, unless it was cancelled while its record was being written."""
        if self.active and number == self._number:
            self._stored_bytes = self._captured_bytes
            self._largest_bytes = max(self._captured_bytes, self.state_bytes)
            self._end()
            if self._has_shrunk():  # The state shrank while the snapshot was being written.
                self.want(SnapshotReason.STATE_SHRANK)

    def _end(self) -> None:
        self.active = False
        self._services.writing.release()

    def _keep_from(self, meta: SnapshotMeta) -> int:
        """Return the first index to keep in the log after this snapshot.

        Up to `keep_bytes_max` of the covered entries are kept for slightly lagging peers. A higher limit applies to the
        entries that a peer will need after its snapshot transfer (bug: transfer_starts_over).

        For example, take a small state, a snapshot at index 500, and entries that each occupy 1 MiB of log. The default
        of 16 MiB keeps the entries from 485 onwards. If a peer is still receiving an older snapshot at index 400, the
        entries from 401 onwards are kept instead, because 100 MiB is within the transfer limit of 256 MiB.
        """
        if not self.releases_log:
            return self._core.status().first_index
        options = self._services.options
        needed = self._kept_for()
        keep_from, held, keep_bytes = meta.index + 1, 0, options.keep_bytes_max
        if options.has_shrunk(self._largest_bytes, meta.size_bytes):
            # The state has shrunk, so the recent entries mostly concern deleted data. Keep fewer of them.
            keep_bytes = min(keep_bytes, meta.size_bytes)
        transfer_bytes = max(options.transfer_keep_bytes_max, options.keep_transfer_multiple * meta.size_bytes)
        for index, size in reversed(self._sizes):
            if index > meta.index:
                continue
            held += size
            wanted = needed is not None and index >= needed
            if held > (transfer_bytes if wanted else keep_bytes):
                break
            keep_from = index
        return keep_from

    def forget_below(self, index: int) -> None:
        """Stop tracking the sizes of the entries below `index`, which are no longer in the log."""
        while self._sizes and self._sizes[0][0] < index:
            self._sizes.popleft()

    def restored(self, meta: SnapshotMeta) -> None:
        """Reset the size counters after that snapshot has replaced the state."""
        self.forget_below(meta.index + 1)
        self.state_bytes = self._stored_bytes = self._largest_bytes = meta.size_bytes
        self._since_bytes = self._since_entries = 0

    def stop(self) -> None:
        """Cancel any snapshot in progress because the replica is stopping. Postponed entries are not applied."""
        self._applying_waits = False
        self.cancel()


# --- on the files thread ----------------------------------------------------------------------------------------------


def _commit(work: _Work) -> SnapshotMeta | None:
    """Make the snapshot file durable. Return None if the disk is full or the snapshot was cancelled."""
    if work.writer is None or work.over:
        return None
    try:
        return work.writer.commit()
    except StorageFull:
        return None


def _abort(work: _Work) -> None:
    if work.writer is not None:
        work.writer.abort()
    close = getattr(work.capture.chunks, "close", None)
    if close is not None:
        close()
