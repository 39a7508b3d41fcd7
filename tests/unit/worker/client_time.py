"""A virtual clock for testing client timeouts on the fake cluster.

Time advances only while the client is idle and the test waits for a result or in `until`. The clock supports one client
at a time, used from the test's own thread.
"""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.worker.concurrency import event_loop
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.transport.retry import Budget
from tests.unit.skipping import Clock, skip_waits
from tests.unit.worker import helpers


def skip_client_waits(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Make clients that connect from now on use a virtual clock, and return that clock."""
    clock, loops, earlier = Clock(), list[Any](), set(threading.enumerate())

    class Loop(event_loop._Loop):
        def __init__(self) -> None:
            super().__init__()
            self.awaited: threading.Event | None = None
            skip_waits(self, clock, self.all_wait)
            loops.append(self)

        def all_wait(self) -> bool:
            if self.awaited is None or self.awaited.is_set():
                return False
            return all(thread.name != "paramserver-run-in-thread" for thread in set(threading.enumerate()) - earlier)

        def wait(self, over: threading.Event, seconds: float) -> None:
            def begin() -> None:
                self.call_later(seconds, over.set)
                self.awaited = over

            self.call_soon_threadsafe(begin)
            over.wait()

    def wait_for(thread: Any, job: Any, timeout_s: float) -> None:
        if not thread._stopped:
            over = threading.Event()
            job.when_done(over.set)
            thread._loop.wait(over, timeout_s)

    monkeypatch.setattr(event_loop, "_Loop", Loop)
    monkeypatch.setattr(Budget.__init__, "__defaults__", (clock,))
    monkeypatch.setattr(Calls.__init__, "__defaults__", (None, clock))
    monkeypatch.setattr(event_loop.LoopThread, "wait_for", wait_for)
    monkeypatch.setattr(helpers, "time", SimpleNamespace(sleep=lambda for_s: loops[-1].wait(threading.Event(), for_s)))
    return clock
