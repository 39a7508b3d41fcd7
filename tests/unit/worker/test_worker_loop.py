"""Tests waiting for results from the client's event loop thread."""

import _thread
import threading
import time

import pytest

from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.concurrency.jobs import Job


@pytest.fixture
def thread():
    yield (running := LoopThread("jobs"))
    running.stop()


@pytest.mark.usefixtures("interruptible")
def test_wait_notices_a_pending_ctrl_c(thread) -> None:
    """`interrupt_main` leaves a signal pending without waking the blocked call. The wait still raises
    KeyboardInterrupt.
    """

    def wait() -> None:
        # Start the timer inside pytest.raises, because an earlier interrupt would abort the test run.
        threading.Timer(0.2, _thread.interrupt_main).start()
        Job(thread).result(3600)

    with pytest.raises(KeyboardInterrupt):
        wait()


def test_wait_returns_the_result_or_raises_the_error_or_timeout(thread) -> None:
    """A pending future times out and later returns its result. A future's own TimeoutError is passed through."""
    future: Job[int] = Job(thread)
    began = time.monotonic()
    with pytest.raises(TimeoutError):
        future.result(0.7)
    assert time.monotonic() - began >= 0.7
    threading.Timer(0.7, future.settle, (7,)).start()
    assert future.result() == 7
    failed: Job[int] = Job(thread)
    failed.settle(error=TimeoutError("its own"))
    with pytest.raises(TimeoutError, match="its own"):
        failed.result()


def test_callback_for_a_stopped_loop_is_dropped() -> None:
    """gRPC can deliver a closed client's events on another client's thread. Scheduling them must not raise."""
    thread = LoopThread("ended")
    loop = thread._loop
    thread.stop()
    assert loop.is_closed()
    loop.call_soon_threadsafe(lambda: pytest.fail("a closed loop must not run callbacks"))
