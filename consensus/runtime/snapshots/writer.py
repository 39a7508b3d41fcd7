"""Writes a group's snapshots, and releases the log that they cover.

Owns when a snapshot is due, and the order of its steps (W6 snapshot-order, bug: log_released_before_record):

1. The state is captured on the apply thread, which costs no time.
2. It is written piece by piece on the files thread, while apply goes on.
3. The file is made durable and renamed.
4. Its record is made durable in the log.
5. Only then is the log released.

Invariants: a node writes one snapshot at a time; a snapshot is never recorded if a later one was installed meanwhile;
if apply waits for the writer, because the snapshot's memory budget is used up, it goes on when the writer has made
progress or was given up for making none; when a snapshot ends in any way, its capture is released, and its file is
removed unless it was recorded. Must not know: how snapshots are sent.

Writing is limited in speed, and the log goes first: each piece waits until nothing is to be flushed, but only for a
limited time, and not while apply waits for the snapshot.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, SnapshotMeta
from paramserver.consensus.runtime.interface import APPLY_THREAD
from paramserver.consensus.runtime.machine import AppliedBatch, Capture, MachineHost
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.pace import Pace
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.interface import GroupAppend, SnapshotFileWriter


class _Step(Enum):
    MORE = 1
    WRITTEN = 2
    NO_SPACE = 3


@dataclass(slots=True)
class _Work:
    """A snapshot being written."""

    number: int
    capture: Capture
    progress_ms: int
    busy: bool = False
    """A job for it is on the files thread."""
    written: bool = False
    over: bool = False
    # On the files thread only:
    writer: SnapshotFileWriter | None = None
    piece_bytes: int = 0
    """Size of the last piece."""


class SnapshotWriter:
    """Writes for one replica. `kept_for`: the first index of the log that a peer will still need, or None; `resume`:
    apply the entries that wait; `newest_bytes`: the size of the snapshot that the replica starts with."""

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
        self._pace = Pace(services.options.snapshot_bytes_per_s)
        self._sizes: deque[tuple[int, int]] = deque()
        """(index, bytes) of applied entries that may still be in the log."""
        self._since_bytes = self._since_entries = 0
        """Of the log since the last snapshot."""
        self._state_bytes = self._stored_bytes = self._captured_bytes = newest_bytes
        """The size of the state: now, in the newest snapshot, and in the one that was begun last."""
        self._largest_bytes = newest_bytes
        """The largest size of the state since the newest snapshot was begun."""
        self._wanted = False
        self._not_before_ms = 0
        self._number = 0
        """Of the last one begun."""
        self._work: _Work | None = None
        self._applying_waits = False
        self._waits_since_ms = 0
        self.active = False
        self.releases_log = True
        """False while it is in doubt whether the state is right: then the log is kept, so that followers that are
        behind compute the state themselves."""
        self.written = 0
        """Snapshots recorded since the start."""

    # --- when -------------------------------------------------------------------------------------------------------

    def applied(self, batch: AppliedBatch) -> None:
        self._sizes.extend(batch.sizes)
        self._since_bytes += sum(size for _, size in batch.sizes)
        self._since_entries += len(batch.sizes)
        self._state_bytes, self._largest_bytes = batch.state_bytes, max(self._largest_bytes, batch.state_bytes)
        if self._has_shrunk() or self._services.options.snapshot_due(
            log_bytes=self._since_bytes, entries=self._since_entries, state_bytes=batch.state_bytes
        ):
            self.want()
        if batch.waits:
            self._hold_up(progress=bool(batch.sizes))
        else:
            self._applying_waits = False
            self._waits_since_ms = 0

    def _has_shrunk(self) -> bool:
        return self._services.options.has_shrunk(self._stored_bytes, self._state_bytes)

    def want(self) -> None:
        """Write a snapshot as soon as no other group of the node is writing one."""
        if self._wanted or self.active or self._services.clock.now_ms() < self._not_before_ms:
            return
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
            APPLY_THREAD, lambda: self._machine.capture(number), lambda capture: self._captured(number, capture)
        )
        return True

    # --- writing ----------------------------------------------------------------------------------------------------

    def _captured(self, number: int, capture: Capture | None) -> None:
        if not self.active or number != self._number:
            self._release(number)  # The snapshot was given up meanwhile.
            return
        if capture is None:
            self._end()
            return
        self._captured_bytes = self._state_bytes
        self._work = _Work(number, capture, self._services.clock.now_ms())
        self._next(self._work)

    def _release(self, number: int) -> None:
        self._services.threads.run(APPLY_THREAD, lambda: self._machine.release(number), lambda _: None)

    def _next(self, work: _Work) -> None:
        """Write the next piece, unless something else goes first; then a tick tries again."""
        if work.over or work.busy or work.written or not self._may_write(work):
            return
        work.busy = True
        self._services.run(FILES_THREAD, lambda: self._write_piece(work), lambda step: self._piece_done(work, step))

    def _may_write(self, work: _Work) -> bool:
        now_ms = self._services.clock.now_ms()
        if not self._pace.may(now_ms):
            return False
        patience_ms = self._services.options.snapshot_yield_ms
        if self._applying_waits or now_ms - work.progress_ms >= patience_ms:
            return True
        return not self._services.log_busy()

    def _write_piece(self, work: _Work) -> _Step:
        """On the files thread."""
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
        self._pace.took(work.piece_bytes, now_ms)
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
        """Apply waits for the writer. `progress`: it has applied something since it last said so."""
        now_ms = self._services.clock.now_ms()
        if progress or not self._waits_since_ms:
            self._waits_since_ms = now_ms
        self._applying_waits = True
        if self._work is None or self._work.written:
            # The snapshot ended while the batch was being applied.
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
        """Write no snapshot now; try again later."""
        options, now_ms = self._services.options, self._services.clock.now_ms()
        self._services.dropped[reason] += 1
        self._not_before_ms = now_ms + options.snapshot_retry_ms
        self.cancel()

    def cancel(self) -> None:
        """Stop writing, and release the capture and the file, if there are any."""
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
            # A later snapshot from the leader was installed meanwhile. Its record must stay the last one.
            self._end()
            return
        self.record(meta, lambda: self._was_recorded(work.number))

    def record(self, meta: SnapshotMeta, done: Callable[[], None]) -> None:
        """The file is durable: make its record durable, then release the log that it covers."""

        def recorded() -> None:
            with self._services.input() as running:
                if running:
                    self._recorded(meta, done)

        self._services.writer.submit(GroupAppend(group=self._group, install=meta), recorded)

    def _recorded(self, meta: SnapshotMeta, done: Callable[[], None]) -> None:
        """The record is durable. A snapshot of the same index replaces the one before, whose file may be damaged."""
        if self._core.status().snapshot_index > meta.index:
            done()
            return
        keep_from = self._keep_from(meta)
        self._core.compact(meta, keep_from=keep_from)
        self.forget_below(keep_from)
        self._services.writer.release(self._group, keep_from)
        self.written += 1
        done()
        self._on_recorded(meta)

    def _was_recorded(self, number: int) -> None:
        """The snapshot with that number was recorded. It may have been given up, and another one begun."""
        if self.active and number == self._number:
            self._stored_bytes = self._captured_bytes
            self._largest_bytes = max(self._captured_bytes, self._state_bytes)
            self._end()
            if self._has_shrunk():  # while it was written
                self.want()

    def _end(self) -> None:
        self.active = False
        self._services.writing.release()

    def _keep_from(self, meta: SnapshotMeta) -> int:
        """The first index that stays in the log. A tail is kept for peers that lag a little, and a longer one while a
        peer is being sent a snapshot (bug: transfer_starts_over); each has its bound."""
        if not self.releases_log:
            return self._core.status().first_index
        options = self._services.options
        needed = self._kept_for()
        keep_from, held, keep_bytes = meta.index + 1, 0, options.keep_bytes_max
        if options.has_shrunk(self._largest_bytes, meta.size_bytes):
            keep_bytes = min(keep_bytes, meta.size_bytes)  # the tail is mostly about what was deleted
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
        """Entries below `index` left the log."""
        while self._sizes and self._sizes[0][0] < index:
            self._sizes.popleft()

    def restored(self, meta: SnapshotMeta) -> None:
        """The state was replaced by that snapshot's."""
        self.forget_below(meta.index + 1)
        self._state_bytes = self._stored_bytes = self._largest_bytes = meta.size_bytes
        self._since_bytes = self._since_entries = 0

    def stop(self) -> None:
        """The replica stops: no step that is under way continues."""
        self._applying_waits = False
        self.cancel()


# --- on the files thread ----------------------------------------------------------------------------------------------


def _commit(work: _Work) -> SnapshotMeta | None:
    """None: no space."""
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
