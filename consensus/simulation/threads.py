"""Simulates a server's worker threads and its log writer thread as events on virtual time.

Each worker thread runs one task at a time, in order. A result reaches the main thread in a later event, never inside
`run` or `submit`, so other events can happen in between.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, TypeVar

from paramserver.consensus.core.interface import Entry, GroupId
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync, FlushQueue, Waiting
from paramserver.consensus.simulation.disk import DiskQueue
from paramserver.consensus.simulation.profile import Profile, between
from paramserver.consensus.simulation.schedule import MS, Scheduler
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.interface import GroupAppend, LogStore
from paramserver.consensus.storage.space import LogSpace

T = TypeVar("T")

IDLE_US = 100 * MS
"""The time without appends after which the writer calls the log's `idle`."""
FULL_RETRY_US = 250 * MS
"""The interval between retries while the disk is full."""
FLUSH_BYTES_MAX = 8 << 20
"""The maximum size of one flush, unless a single append is larger."""


class Process(Protocol):
    """The process that owns the threads. Its events wait while it is paused, and are dropped when it exits."""

    def later(self, delay_us: int, what: str, action: Callable[[], None]) -> None:
        """Run `action` on the main thread."""

    def on_thread(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run `action` on a background thread, which continues while the main thread is stalled."""


class SimulatedThreads:
    """A `paramserver.consensus.runtime.interface.WorkerThreads` that lasts until its process exits."""

    def __init__(
        self,
        scheduler: Scheduler,
        source: random.Random,
        profile: Callable[[], Profile],
        process: Process,
        disk: DiskQueue,
    ):
        self._disk = disk
        self._written_at_us: dict[str, int] = {}
        self._scheduler = scheduler
        self._random = source
        self._profile = profile
        self._process = process
        self._free_at_us: dict[str, int] = {}
        self._posted_at_us = 0
        self._unfinished: Counter[str] = Counter()

    def idle(self, thread: str) -> bool:
        return not self._unfinished[thread]

    def run(self, thread: str, work: Callable[[], T], done: Callable[[T], None]) -> None:
        profile = self._profile()
        end = max(self._scheduler.now_us, self._free_at_us.get(thread, 0)) + between(self._random, profile.work_us)
        self._free_at_us[thread] = end
        self._unfinished[thread] += 1

        def work_now() -> None:
            now_us, before = self._scheduler.now_us, self._disk.written_bytes()
            result = work()
            if self._disk.written_bytes() > before and (wait_us := self._disk.wait_us()):
                self._written_at_us[thread] = now_us + wait_us
            if self._written_at_us.get(thread, -1) >= now_us:
                self._process.on_thread(self._written_at_us[thread] - now_us, lambda: post(result))
            else:
                post(result)

        def post(result: T) -> None:
            # An event loop's queue is first in, first out, so results from all threads arrive in posting order.
            at = self._scheduler.now_us + between(self._random, self._profile().post_us)
            self._posted_at_us = max(at, self._posted_at_us)
            self._process.later(self._posted_at_us - self._scheduler.now_us, "", lambda: deliver(result))

        def deliver(result: T) -> None:
            self._unfinished[thread] -= 1
            done(result)

        self._process.on_thread(end - self._scheduler.now_us, work_now)


class SimulatedLogWriter:
    """A `paramserver.consensus.runtime.interface.LogWriter` over a real `Wal`. It lasts until its process exits."""

    def __init__(
        self,
        log: LogStore,
        scheduler: Scheduler,
        source: random.Random,
        profile: Callable[[], Profile],
        process: Process,
        lag_us: Callable[[], int],
        synced: Callable[[GroupAppend], None],
        read_back: Callable[[int], None],
        deferred_sync: DeferredSync | None = None,
        flush_bytes_max: int = FLUSH_BYTES_MAX,
    ) -> None:
        """`synced` is called for each append once it is durable. If the sync is deferred, `synced` is called as soon as
        the append is written. `read_back` is called with the number of entries read from disk.
        """
        self._log = log
        self._deferred_sync = deferred_sync
        self._sync_planned = False
        self._scheduler = scheduler
        self._random = source
        self._profile = profile
        self._process = process
        self._lag_us = lag_us
        self._synced = synced
        self._read_back = read_back
        self._queue = FlushQueue(flush_bytes_max)
        self._turned_away = False
        """Whether a queued append was rejected because the disk was full."""
        self._arrived = False
        """Whether an append was submitted since the writer last checked the queue."""
        self._polling = False
        self._releases: list[tuple[GroupId, int]] = []
        self._busy = False
        self._last_work = 0
        self.batch_scope: Callable[[], AbstractContextManager[Any]] = nullcontext
        """The context in which all callbacks of one flush run, as in `runtime/threads/mailbox.py`."""

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        self._queue.put(append, done)
        self._arrived = True
        self._wake()

    def release(self, group: GroupId, below_index: int) -> None:
        self._releases.append((group, below_index))
        self._wake()

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """Read entries from disk, synchronously on the calling thread."""
        loaded = self._log.load(group, entries)
        self._read_back(sum(entry.stored_bytes > 0 for entry in entries) if loaded is not None else 0)
        return loaded

    @property
    def space(self) -> LogSpace:
        return self._log.space

    def full(self) -> bool:
        return self._turned_away or self._log.full

    def exhausted(self) -> bool:
        return self._turned_away or self._log.exhausted

    def _wake(self) -> None:
        if not self._busy:
            self._busy = True
            self._last_work += 1
            self._process.on_thread(between(self._random, self._profile().post_us), self._write)

    def _fill(self) -> list[Waiting]:
        """Write the next batch. If the disk is full, write only the appends that may use the reserved space."""
        for batch in (self._queue.take, self._queue.take_for_reserve):
            taken = batch()
            try:
                if taken:
                    self._log.write([append for append, _ in taken])
                self._turned_away = self._turned_away and batch != self._queue.take
                return taken
            except StorageFull:
                self._queue.put_back(taken)
                self._turned_away = True
        return []

    def _write(self) -> None:
        self._arrived = False
        batch = self._fill()
        releases, self._releases = self._releases, []
        deferred = self._deferred_sync
        if deferred is not None and batch and deferred.may_follow([append for append, _ in batch]) and not deferred.due:
            self._process.on_thread(
                between(self._random, self._profile().write_us), lambda: self._written(batch, releases)
            )
            return
        self._process.on_thread(self._flush_us(), lambda: self._sync(batch, releases))

    def _flush_us(self) -> int:
        profile = self._profile()
        delay = between(self._random, profile.write_us) + between(self._random, profile.sync_us) + self._lag_us()
        if self._random.randrange(1000) < profile.slow_sync_permille:
            delay += between(self._random, profile.slow_sync_us)
        return delay

    def _written(self, batch: list[Waiting], releases: list[tuple[GroupId, int]]) -> None:
        """Report the batch as written now, and schedule its sync within the deferred-sync time limit."""
        self._report(batch)
        if self._deferred_sync is not None and not self._sync_planned:
            self._sync_planned = True
            self._process.on_thread(self._deferred_sync.ms_max * MS, self._catch_up)
        self._go_on(releases)

    def _catch_up(self) -> None:
        self._sync_planned = False
        if not self._busy:  # Sync now if the writer is idle. Otherwise, retry shortly while unsynced data remains.
            self._busy = True
            self._process.on_thread(self._flush_us(), lambda: self._sync([], []))
        elif self._deferred_sync is not None and self._deferred_sync.bytes:
            self._sync_planned = True
            self._process.on_thread(MS, self._catch_up)

    def _sync(self, batch: list[Waiting], releases: list[tuple[GroupId, int]]) -> None:
        if batch or self._deferred_sync is not None:
            self._log.sync()
        if self._deferred_sync is not None:
            self._deferred_sync.synced()
        if batch:
            self._report(batch)
        self._go_on(releases)

    def _report(self, batch: list[Waiting]) -> None:
        for append, _ in batch:
            self._synced(append)

        def report() -> None:
            with self.batch_scope():
                for _, done in batch:
                    done()

        # Reports must reach the main thread in order. This delay is therefore between 1 us and 11 us, which is less
        # time than the next flush takes.
        self._process.later(1 + min(between(self._random, self._profile().post_us), 10), "", report)

    def _go_on(self, releases: list[tuple[GroupId, int]]) -> None:
        for group, below_index in releases:
            self._log.release(group, below_index)
        self._busy = False
        if self._log.space.bytes_max is not None and self._log.unprepared:
            self._log.prepare()  # A log that has a budget may never be idle.
        self._poll_space_later()
        if self._arrived or self._releases or (len(self._queue) and not self._turned_away):
            self._wake()
            return
        if self._random.randrange(2):
            self._log.prepare()
            self._poll_space_later()
        work = self._last_work

        def idle() -> None:
            if not self._busy and self._last_work == work:
                self._log.idle()
                if self._log.unprepared:
                    self._log.prepare()
                self._poll_space_later()

        self._process.on_thread(IDLE_US, idle)

    def _poll_space_later(self) -> None:
        if self.full() and not self._polling:
            self._polling = True
            self._process.on_thread(FULL_RETRY_US, self._poll_space)

    def _poll_space(self) -> None:
        self._polling = False
        if not self._busy:
            self._log.prepare()
            self._wake()
