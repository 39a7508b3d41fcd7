"""Tests that callbacks run on a separate thread and do not block the work."""

from __future__ import annotations

import asyncio
import threading

import pytest

from paramserver.worker.concurrency.callbacks import Callbacks, Progress, reporting


def test_slow_progress_callback_gets_first_and_last_updates_in_order() -> None:
    """The callback blocks during 100 updates. The work finishes anyway, and intermediate updates are dropped."""
    updates: list[tuple[int, int]] = []
    release = threading.Event()

    def progress(done: int, total: int) -> None:
        updates.append((done, total))
        assert release.wait(20)

    async def work(notify: Progress) -> str:
        for done in range(100):
            notify(done, 99)
            await asyncio.sleep(0)
        release.set()
        return "done"

    assert asyncio.run(reporting(progress, work)) == "done"
    assert updates[0] == (0, 99)
    assert updates[-1] == (99, 99), "the last update must arrive before the call returns"
    assert updates == sorted(updates)
    assert len(updates) < 100


def test_exception_in_progress_callback_cancels_the_work() -> None:
    """The callback raises while the work is waiting. The work's cleanup runs, and the caller gets the exception."""
    ended = []

    def progress(done: int, total: int) -> None:
        raise ZeroDivisionError("enough")

    async def work(notify: Progress) -> None:
        notify(0, 1)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(1)

    with pytest.raises(ZeroDivisionError, match="enough"):
        asyncio.run(reporting(progress, work))
    assert ended == [1]


def test_a_callback_that_fails_is_logged_and_the_next_one_is_called(caplog: pytest.LogCaptureFixture) -> None:
    callbacks, called = Callbacks("test"), threading.Event()
    callbacks.call(lambda: 1 / 0)
    callbacks.call(called.set)
    callbacks.stop(20)
    assert called.is_set()
    assert "ZeroDivisionError" in caplog.text
