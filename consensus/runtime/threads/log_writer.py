"""Write the log on a real thread.

Invariants:

* Results are delivered to the event loop thread through `post`, in order.
* The appends of each group become durable in submission order. Queued appends share one write and one sync, which
  together are called a *flush*.
* With `--durability replicated`, entries are reported as complete after the write, without waiting for the sync.
* On a full disk, appends without commands are still written to the log's reserved space. Other appends wait.
* After a failed write or sync, no further append is reported, and the process exits (bug: sync_retried).
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Entry, GroupId
from paramserver.consensus.runtime.threads.fatal import end_process
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync, FlushQueue, Waiting
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.interface import GroupAppend, LogStore
from paramserver.consensus.storage.space import LogSpace
from paramserver.consensus.transport.interface import Post


@dataclass(frozen=True, slots=True)
class _Release:
    group: GroupId
    below_index: int


class ThreadLogWriter:
    """A `LogWriter` with group commit.

    One thread writes the log. A second thread prepares spare segment files, and keeps retrying while the disk is full.
    """

    def __init__(
        self,
        wal: LogStore,
        post: Post,
        *,
        fatal: Callable[[BaseException], None] = end_process,
        flush_bytes_max: int = 8 << 20,
        idle_ms: int = 100,
        full_retry_ms: int = 250,
        queue_appends_max: int = 1 << 20,
        deferred_sync: DeferredSync | None = None,
        failed: Callable[[], None] | None = None,
    ) -> None:
        """Start both threads.

        Args:
            flush_bytes_max: The maximum payload size of one flush. A larger append is flushed on its own.
            idle_ms: The time without appends after which `LogStore.idle` is called once.
            full_retry_ms: The interval between retries while the disk is full.
            queue_appends_max: The number of queued appends at which `submit` raises. Reaching it is a bug, because
                callers limit what they submit, for example with `RaftConfig.uncommitted_bytes_max`.
            deferred_sync: If given, entries are reported before they are synced, within the limits of this policy.
            failed: Called before `fatal` if the log fails.
        """
        self._wal = wal
        self._post = post
        self._fatal = fatal
        self._idle_s = idle_ms / 1000
        self._full_retry_s = full_retry_ms / 1000
        self._queue_appends_max = queue_appends_max
        self._inbox: queue.SimpleQueue[Waiting | _Release | None] = queue.SimpleQueue()
        """The requests that the writer thread has not taken yet. A None item only wakes the thread."""
        self._queue = FlushQueue(flush_bytes_max)
        """The appends that the writer thread has moved out of `_inbox`. Only that thread modifies this queue and the
        retry state below.
        """
        self._turned_away = False
        """Whether a queued append has failed because the disk is full. It is retried at time `_retry_s`."""
        self._retry_s = 0.0
        self._arrived = False
        """Whether an append has been queued since the last attempt to flush."""
        self._releases: deque[_Release] = deque()
        self._closing = False
        self._failed = False
        self._deferred_sync = deferred_sync
        self._note_failure = failed
        self._sync_at_s: float | None = None
        """The deadline for syncing the entries that were reported early, or None if there are no such entries."""
        self._prepare = threading.Event()
        self.syncs = 0
        """The number of log syncs so far."""
        self._thread = threading.Thread(target=self._run, name="wal", daemon=True)
        self._spares = threading.Thread(target=self._keep_spares, name="wal-spares", daemon=True)
        self._thread.start()
        self._spares.start()

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        waiting = len(self._queue) + self._inbox.qsize()
        if waiting >= self._queue_appends_max:
            raise RuntimeError(f"the log's queue is full: {waiting} appends are waiting")
        self._inbox.put((append, done))

    @property
    def space(self) -> LogSpace:
        return self._wal.space

    def full(self) -> bool:
        return self._turned_away or self._wal.full

    def exhausted(self) -> bool:
        return self._turned_away or self._wal.exhausted

    def release(self, group: GroupId, below_index: int) -> None:
        self._inbox.put(_Release(group, below_index))

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        return self._wal.load(group, entries)

    def close(self, timeout_s: float = 10.0) -> bool:
        """Flush the queued appends, post their callbacks and close the log. Return False on a failure or timeout."""
        self._closing = True
        self._inbox.put(None)
        self._prepare.set()
        self._thread.join(timeout_s)
        self._spares.join(timeout_s)
        return not (self._thread.is_alive() or self._spares.is_alive() or self._failed)

    # --- the writer thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._wait():
                self._flush()
            self._prepare.set()
            self._spares.join()
            self._wal.close()
        except BaseException as error:
            self._failed = True
            if self._note_failure is not None:
                self._note_failure()
            self._fatal(error)

    def _flush(self) -> None:
        everything = not self._turned_away or time.monotonic() >= self._retry_s
        batch = self._queue.take() if everything else self._queue.take_for_reserve()
        self._arrived = False
        if batch:
            self._write(batch, everything=everything)
        if self._deferred_sync is not None and self._overdue():
            self._sync()
        while self._releases:
            release = self._releases.popleft()
            self._wal.release(release.group, release.below_index)
        if self._wal.unprepared:
            self._prepare.set()

    def _write(self, batch: list[Waiting], *, everything: bool) -> None:
        """Write the batch, sync it and report it. On a full disk, only appends without commands are written."""
        appends, dones = zip(*batch, strict=True)
        try:
            self._wal.write(appends)
        except StorageFull:
            self._queue.put_back(batch)
            self._turned_away = True
            if everything:
                self._retry_s = time.monotonic() + self._full_retry_s
                if batch := self._queue.take_for_reserve():
                    self._write(batch, everything=False)
            return
        if everything:
            self._turned_away = False
        self._persist(appends, dones)

    def _persist(self, appends: Sequence[GroupAppend], dones: Sequence[Callable[[], None]]) -> None:
        """Sync the written appends and report them. If the sync may be deferred, schedule it and report them now."""
        deferred = self._deferred_sync
        if deferred is None or not deferred.may_follow(appends):
            self._sync()
        elif self._sync_at_s is None:
            self._sync_at_s = time.monotonic() + deferred.ms_max / 1000
        try:
            self._post(partial(_call_each, dones))
        except RuntimeError:
            if not self._closing:  # The event loop is closed, which is expected only during shutdown.
                raise

    def _sync(self) -> None:
        self._wal.sync()
        self.syncs += 1
        self._sync_at_s = None
        if self._deferred_sync is not None:
            self._deferred_sync.synced()

    def _overdue(self) -> bool:
        """Return whether the deferred sync is due."""
        if self._sync_at_s is None or self._deferred_sync is None:
            return False
        return self._deferred_sync.due or time.monotonic() >= self._sync_at_s

    def _wait(self) -> bool:
        """Wait until there is work to do. Return False if the writer is closed."""
        quiet = False
        if not self._inbox.empty():
            self._take_in(0)
        while not self._due():
            if self._closing and self._inbox.empty():
                return False
            if self._sync_at_s is not None:
                self._take_in(max(0.0, self._sync_at_s - time.monotonic()))
                continue
            # The log also makes writes of its own, and one of those may have failed on a full disk. If no append
            # arrives, only `LogStore.idle` retries that write. So keep calling `idle` while the disk is full.
            full = self._wal.full
            timeout_s = self._full_retry_s if self._turned_away or (quiet and full) else None if quiet else self._idle_s
            if not self._take_in(timeout_s) and (full or not quiet):
                quiet = True
                self._wal.idle()
                # Check for free space even though nothing is waiting to be written.
                if self._wal.unprepared or self._wal.full:
                    self._prepare.set()
        return True

    def _take_in(self, timeout_s: float | None) -> bool:
        """Wait up to `timeout_s` for requests, move them all out of the inbox, and return whether there were any."""
        try:
            request = self._inbox.get(timeout=timeout_s)
        except queue.Empty:
            return False
        while True:
            if isinstance(request, _Release):
                self._releases.append(request)
            elif request is not None:
                self._queue.put(*request)
                self._arrived = True
            if self._inbox.empty():
                return True
            request = self._inbox.get()

    def _due(self) -> bool:
        """Return whether to flush now.

        Appends that failed on a full disk are not retried before `_retry_s`. New appends are tried immediately, because
        they may fit into the reserved space.
        """
        if self._arrived or self._releases or (self._deferred_sync is not None and self._overdue()):
            return True
        return time.monotonic() >= self._retry_s if self._turned_away else len(self._queue) > 0

    def _keep_spares(self) -> None:
        while True:
            self._prepare.wait(self._full_retry_s if self._wal.full else None)
            self._prepare.clear()
            if self._closing or self._failed:
                return
            try:
                self._wal.prepare()
            except BaseException as error:
                self._fatal(error)
                return


def _call_each(dones: Sequence[Callable[[], None]]) -> None:
    for done in dones:
        done()
