"""The deadline of a coroutine."""

import asyncio
import time

import pytest

from paramserver.errors import DeadlineExceeded
from paramserver.worker.concurrency.within import within
from paramserver.worker.transport.retry import Budget


class CheckedAfterItsDeadline(Budget):
    """Both timers become due together if the event loop is late."""

    pause_s = 0.02
    advice = ""
    is_fixed = renews = True

    def __init__(self):
        self.timeout_s, self.what, self._clock, self.recovery = 0.01, "the call", time.monotonic, None
        self._began_s = self._progress_s = time.monotonic()
        self.peers = None

    def continues(self, done, why):
        return False


def test_a_late_event_loop_reports_only_the_timeout():
    unhandled = []

    async def block_the_loop():
        time.sleep(0.03)  # noqa: ASYNC251
        await asyncio.Event().wait()

    async def call():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
        await within(CheckedAfterItsDeadline(), block_the_loop(), str)

    with pytest.raises(DeadlineExceeded):
        asyncio.run(call())
    assert unhandled == []
