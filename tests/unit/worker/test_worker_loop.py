"""Waiting for what goes on on the client's thread."""

import _thread
import concurrent.futures
import threading
import time

import pytest

from paramserver.worker.concurrency.event_loop import LoopThread, outcome


@pytest.mark.usefixtures("interruptible")
def test_ctrl_c_that_does_not_wake_the_wait_is_noticed() -> None:
    """`interrupt_main` is a signal that came just before the system call: it is pending, and nothing wakes."""

    def wait() -> None:
        # Started where it is expected: an interrupt that came before would end the whole run.
        threading.Timer(0.2, _thread.interrupt_main).start()
        outcome(concurrent.futures.Future(), 3600)

    with pytest.raises(KeyboardInterrupt):
        wait()


def test_a_wait_ends_with_its_result_its_error_or_its_time() -> None:
    future: concurrent.futures.Future[int] = concurrent.futures.Future()
    began = time.monotonic()
    with pytest.raises(TimeoutError):
        outcome(future, 0.7)
    assert time.monotonic() - began >= 0.7
    threading.Timer(0.7, future.set_result, (7,)).start()
    assert outcome(future) == 7
    failed: concurrent.futures.Future[int] = concurrent.futures.Future()
    failed.set_exception(TimeoutError("its own"))
    with pytest.raises(TimeoutError, match="its own"):
        outcome(failed)


def test_what_comes_for_a_thread_that_ended_is_dropped() -> None:
    """gRPC hands on events of a closed client, on the thread of another one."""
    thread = LoopThread("ended")
    loop = thread._loop
    thread.stop()
    assert loop.is_closed()
    loop.call_soon_threadsafe(lambda: pytest.fail("nothing runs any more"))
