"""`ThreadLogWriter` and `NamedThreads`: group commit, full disks and fatal errors."""

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from paramserver.consensus.core.interface import Entry, EntryKind, HardState
from paramserver.consensus.runtime.threads.fatal import EXIT_INVARIANT_BROKEN, end_process
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.runtime.threads.workers import NamedThreads
from paramserver.consensus.storage.errors import EXIT_STORAGE_FAILED, StorageFailed, StorageFull
from paramserver.consensus.storage.interface import GroupAppend

NEVER_MS = 3_600_000
"""An idle delay so long that a slow test never records an unexpected "idle" call."""


class Log:
    """A mock `LogStore` that records its calls. Clearing `gate` blocks `sync`."""

    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.gate = threading.Event()
        self.gate.set()
        self.error: Exception | None = None
        self.idled = threading.Event()
        self.written = threading.Event()
        self.synced = threading.Event()
        self.full = False
        self.exhausted = False
        self.unprepared = False
        self.closed = False

    def write(self, appends: Sequence[GroupAppend]) -> None:
        if self.full and any(entry.kind is EntryKind.NORMAL for append in appends for entry in append.entries):
            raise StorageFull("no space")
        self.calls.append([append.group for append in appends])
        self.written.set()

    def sync(self) -> None:
        self.gate.wait(30)
        if self.error is not None:
            raise self.error
        self.calls.append("sync")
        self.synced.set()

    def release(self, group: int, below_index: int) -> None:
        self.calls.append(("release", group, below_index))

    def prepare(self) -> None:
        pass

    def idle(self) -> None:
        self.calls.append("idle")
        self.idled.set()

    def close(self) -> None:
        self.closed = True


class Loop:
    """A mock event loop that collects callbacks. `wait` runs them on the test's thread."""

    def __init__(self) -> None:
        self.posted: list[Callable[[], None]] = []
        self.arrived = threading.Condition()

    def post(self, call: Callable[[], None]) -> None:
        with self.arrived:
            self.posted.append(call)
            self.arrived.notify_all()

    def wait(self, count: int) -> None:
        with self.arrived:
            assert self.arrived.wait_for(lambda: len(self.posted) >= count, 30)
            calls, self.posted = self.posted, []
        for call in calls:
            call()


def append(group: int, size: int = 0) -> GroupAppend:
    entries = (Entry(1, 1, EntryKind.NORMAL, bytes(size), 0),) if size else ()
    return GroupAppend(group=group, hard_state=HardState(term=group), entries=entries)


def test_queued_appends_share_one_write_and_sync() -> None:
    """Five appends queue up behind a blocked sync. They are written as one batch and complete in order."""
    log, loop, done = Log(), Loop(), []
    log.gate.clear()
    writer = ThreadLogWriter(log, loop.post, idle_ms=NEVER_MS)
    writer.submit(append(0), lambda: done.append(0))
    assert log.written.wait(30)
    for group in range(1, 6):
        writer.submit(append(group), lambda group=group: done.append(group))
    log.gate.set()
    loop.wait(2)
    assert done == [0, 1, 2, 3, 4, 5]
    assert log.calls[:4] == [[0], "sync", [1, 2, 3, 4, 5], "sync"]
    assert writer.close()
    assert log.closed


def test_an_append_is_reported_only_after_its_sync() -> None:
    """The simulator has its own log writer, so its power cuts do not check this order (W8 durability)."""
    log, loop = Log(), Loop()

    def post(call: Callable[[], None]) -> None:
        log.calls.append("report")
        loop.post(call)

    writer = ThreadLogWriter(log, post, idle_ms=NEVER_MS)
    for _ in range(2):  # The second append has no new term, which is always synced.
        writer.submit(append(1, 100), lambda: None)
        loop.wait(1)
    assert writer.close()
    assert log.calls[:6] == [[1], "sync", "report"] * 2


def test_deferred_sync_completes_entries_early_but_not_new_terms() -> None:
    """With durability `replicated`, entries complete before their sync, and the byte limit then forces one. A new
    term or a cleared forgetful flag is always synced first (W8 durability).
    """
    log, loop, done = Log(), Loop(), list[str]()
    writer = ThreadLogWriter(log, loop.post, deferred_sync=DeferredSync(ms_max=30_000, bytes_max=250), idle_ms=NEVER_MS)
    writer.submit(append(1, 100), lambda: done.append("term 1"))
    loop.wait(1)
    assert (log.calls, done) == ([[1], "sync"], ["term 1"])
    log.gate.clear()
    writer.submit(append(1, 100), lambda: done.append("same term"))
    loop.wait(1)
    assert (log.calls, done) == ([[1], "sync", [1]], ["term 1", "same term"])
    writer.submit(append(1, 300), lambda: done.append("over the bound"))
    loop.wait(1)
    assert done[2:] == ["over the bound"]
    writer.submit(GroupAppend(group=1, hard_state=HardState(term=2)), lambda: done.append("term 2"))
    log.gate.set()
    loop.wait(1)
    assert log.calls[3:] == [[1], "sync", [1], "sync"]
    assert done[3:] == ["term 2"]
    writer.submit(GroupAppend(group=1, clear_forgetful=True), lambda: done.append("mark"))
    loop.wait(1)
    assert log.calls[7:] == [[1], "sync"]
    assert writer.close()


def test_deferred_sync_runs_after_time_limit() -> None:
    """With syncs deferred by at most 1 ms, each of two small appends is followed by a sync without any further
    request.
    """
    log, loop = Log(), Loop()
    writer = ThreadLogWriter(log, loop.post, deferred_sync=DeferredSync(ms_max=1), idle_ms=30_000)
    writer.submit(append(1, 100), lambda: None)
    loop.wait(1)
    log.synced.clear()
    writer.submit(append(1, 100), lambda: None)
    loop.wait(1)
    assert log.synced.wait(15)
    assert log.calls == [[1], "sync", [1], "sync"]
    assert writer.close()


def test_flush_respects_byte_limit_and_oversized_append_is_written_alone() -> None:
    """Appends of 60, 40, 60, 500 and 9 bytes queue up under a 100-byte flush limit. Only the first two share a
    write.
    """
    log, loop = Log(), Loop()
    log.gate.clear()
    writer = ThreadLogWriter(log, loop.post, flush_bytes_max=100, idle_ms=NEVER_MS)
    writer.submit(append(0), lambda: None)
    assert log.written.wait(30)
    for group, size in ((1, 60), (2, 40), (3, 60), (4, 500), (5, 9)):
        writer.submit(append(group, size), lambda: None)
    log.gate.set()
    loop.wait(5)
    assert [call for call in log.calls if isinstance(call, list)] == [[0], [1, 2], [3], [4], [5]]
    writer.close()


def test_vote_overtakes_other_groups_but_not_its_own() -> None:
    """Votes move ahead of other groups' queued entries, while each group's writes stay in order (W5 disk-reserve,
    bug: hard_state_not_durable).
    """
    log, loop, done = Log(), Loop(), []
    log.gate.clear()
    writer = ThreadLogWriter(log, loop.post, flush_bytes_max=100, idle_ms=NEVER_MS)
    writer.submit(append(0), lambda: done.append(0))
    assert log.written.wait(30)
    for group, size in ((1, 90), (2, 90), (3, 90), (4, 0), (2, 0), (5, 0), (4, 90)):
        writer.submit(append(group, size), lambda group=group: done.append(group))
    log.gate.set()
    loop.wait(5)
    assert [call for call in log.calls if isinstance(call, list)] == [[0], [4, 5], [1], [2], [3, 2], [4]]
    assert done == [0, 4, 5, 1, 2, 3, 2, 4]
    writer.close()


def test_idle_is_called_once_after_last_sync() -> None:
    """One append is synced, and no more arrive. The writer then calls the log's `idle()` exactly once."""
    log, loop = Log(), Loop()
    writer = ThreadLogWriter(log, loop.post, idle_ms=5)
    writer.submit(append(1), lambda: None)
    loop.wait(1)
    while "idle" not in log.calls[log.calls.index("sync") :]:
        assert log.idled.wait(30)
        log.idled.clear()
    time.sleep(0.05)  # Give an unwanted second call time to occur.
    assert log.calls[log.calls.index("sync") :].count("idle") == 1
    assert log.calls.count("idle") <= 2
    writer.close()


def test_release_runs_after_earlier_appends() -> None:
    """A release is requested while an append is pending. The log sees the write and its sync before the release."""
    log, loop = Log(), Loop()
    log.gate.clear()
    writer = ThreadLogWriter(log, loop.post, idle_ms=NEVER_MS)
    writer.submit(append(1), lambda: None)
    writer.release(1, 7)
    log.gate.set()
    writer.close()
    assert log.calls[:2] == [[1], "sync"]
    assert ("release", 1, 7) in log.calls[2:]


def command(group: int, index: int) -> GroupAppend:
    return GroupAppend(group=group, entries=(Entry(1, index, EntryKind.NORMAL, b"", 0),))


def test_full_disk_delays_commands_but_writes_votes() -> None:
    """Votes and no-ops are written on a full disk, unless a command of their group precedes them. The rest completes
    in order when space is freed (W5 disk-reserve).
    """
    log, loop, done = Log(), Loop(), []
    log.full = True
    writer = ThreadLogWriter(log, loop.post, full_retry_ms=5)

    def submit(append: GroupAppend, name: str) -> None:
        writer.submit(append, lambda: done.append(name))

    submit(command(1, 1), "1a")
    submit(GroupAppend(group=2, hard_state=HardState(1)), "2a")
    loop.wait(1)
    assert done == ["2a"]
    assert writer.full()
    submit(GroupAppend(group=1, hard_state=HardState(2)), "1b")
    submit(GroupAppend(group=3, entries=(Entry(1, 1, EntryKind.NOOP, b"", 0),)), "3a")
    loop.wait(1)
    submit(command(2, 2), "2b")
    submit(GroupAppend(group=3, hard_state=HardState(3)), "3b")
    loop.wait(1)
    assert done == ["2a", "3a", "3b"], "1b must wait for 1a, which is in the same group"
    log.full = False
    while len(done) < 6:
        loop.wait(1)
    assert [name for name in done if name[0] == "1"] == ["1a", "1b"]
    assert not writer.full()
    assert writer.close()


def test_idle_writer_rechecks_full_disk() -> None:
    """The disk fills while an idle writer prepares spare segments. The writer must poll for space, because commands
    are rejected and no write will trigger a check (simulator seed 95).
    """

    class FullWhenIdle(Log):
        looked = threading.Event()

        def idle(self) -> None:
            if not self.idled.is_set():  # the writer may become idle again
                self.full = True
            super().idle()

        def prepare(self) -> None:
            if self.full:
                self.full = False
                self.looked.set()

    log = FullWhenIdle()
    writer = ThreadLogWriter(log, Loop().post, idle_ms=1, full_retry_ms=5)
    assert log.idled.wait(30)
    assert log.looked.wait(30)
    assert not writer.full()
    assert writer.close()


def test_a_writer_closes_on_a_full_disk() -> None:
    log, loop, done = Log(), Loop(), []
    log.full = True
    writer = ThreadLogWriter(log, loop.post, full_retry_ms=5)
    writer.submit(command(1, 1), lambda: done.append(1))
    assert writer.close(timeout_s=30)
    assert (done, log.closed) == ([], True)


def test_failed_sync_is_fatal_and_never_retried() -> None:
    """After EIO, the fatal handler runs once and no append completes, even if the disk recovers (bug: sync_retried)."""
    error = StorageFailed("fsync: EIO")
    log, loop = Log(), Loop()
    log.error = error
    ended, seen, done = threading.Event(), [], []

    def fatal(error: BaseException) -> None:
        seen.append(error)
        ended.set()

    noted: list[str] = []
    writer = ThreadLogWriter(log, loop.post, fatal=fatal, failed=lambda: noted.append("failed"))
    writer.submit(append(1), lambda: done.append(1))
    assert ended.wait(30)
    assert noted == ["failed"]
    log.error = None
    writer.submit(append(2), lambda: done.append(2))
    writer.close(timeout_s=30)
    assert seen == [error]
    assert done == []
    assert loop.posted == []
    assert "sync" not in log.calls


@pytest.mark.parametrize(
    ("error", "code", "expected_text"),
    [
        (StorageFailed("syncing the log: EIO"), EXIT_STORAGE_FAILED, "storage failed"),
        (ValueError("x"), EXIT_INVARIANT_BROKEN, "invariant"),
    ],
)
def test_fatal_error_prints_cause_and_exits_with_documented_code(
    error: Exception, code: int, expected_text: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`end_process` exits with the code for the given error. The first line on stderr starts with "fatal: " and
    includes the error's text.
    """
    codes: list[int] = []
    monkeypatch.setattr("os._exit", codes.append)
    end_process(error)
    assert codes == [code]
    first = capsys.readouterr().err.splitlines()[0]
    assert first.startswith("fatal: ")
    assert expected_text in first
    assert str(error) in first


# --- worker threads ---------------------------------------------------------------------------------------------------


def test_jobs_run_in_order_on_named_thread_and_complete_on_loop() -> None:
    """Twenty jobs alternate between two threads. The apply thread keeps their order, and all callbacks run on the
    loop.
    """

    async def main() -> None:
        loop = asyncio.get_running_loop()
        started: list[str] = []
        threads = NamedThreads(loop.call_soon_threadsafe, at_start=started.append)
        results: list[tuple[int, str, str]] = []
        finished = asyncio.Event()

        def done(result: tuple[int, str]) -> None:
            results.append((*result, threading.current_thread().name))
            if len(results) == 20:
                finished.set()

        for number in range(20):
            thread = "apply" if number % 2 else "sum"
            threads.run(thread, lambda number=number: (number, threading.current_thread().name), done)
        await asyncio.wait_for(finished.wait(), 30)
        assert sorted(started) == ["apply", "sum"]
        assert [number for number, name, _ in results if name == "work-apply"] == list(range(1, 20, 2))
        assert {where for _, _, where in results} == {threading.current_thread().name}
        assert threads.close()

    asyncio.run(main())


def test_job_exception_is_fatal_and_posts_no_result() -> None:
    """A job divides by zero on its thread. The fatal handler receives the exception, and nothing is posted to the
    event loop.
    """
    loop, seen, ended = Loop(), [], threading.Event()

    def fatal(error: BaseException) -> None:
        seen.append(error)
        ended.set()

    threads = NamedThreads(loop.post, fatal=fatal)
    threads.run("apply", lambda: 1 // 0, lambda result: None)
    assert ended.wait(30)
    assert isinstance(seen[0], ZeroDivisionError)
    assert loop.posted == []
