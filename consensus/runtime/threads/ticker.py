"""Give the runtime its clock and its ticks, on an asyncio event loop."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from paramserver.consensus.runtime.node import NodeRuntime


class MonotonicClock:
    """A `Clock` that reads the system's monotonic clock."""

    def now_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000


class Ticker:
    """A timer on the event loop that calls `NodeRuntime.tick` when it is due.

    Before each tick it calls `Mailbox.read_rest`, which runs the callbacks that were posted without waking the loop.
    `on_lag` receives the milliseconds by which each tick is late.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        *,
        tick_ms: int = 10,
        read_rest: Callable[[], None] = lambda: None,
        on_lag: Callable[[float], None] = lambda _: None,
    ) -> None:
        self._runtime = runtime
        self._read_rest = read_rest
        self._on_lag = on_lag
        self._tick_s = tick_ms / 1000
        self._handle: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.lag_ms_max = 0
        """The longest delay of a tick so far, which shows how long the event loop has been blocked."""
        self._due_s = math.inf

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._runtime.tick_soon = self._tick_soon
        self._tick_soon()

    def _tick_soon(self) -> None:
        if self._loop is not None:
            self._arm(self._loop.time() + self._tick_s)

    def _arm(self, due_s: float) -> None:
        if self._loop is not None and due_s < self._due_s:
            if self._handle is not None:
                self._handle.cancel()
            self._due_s, self._handle = due_s, self._loop.call_at(due_s, self._tick)

    def _tick(self) -> None:
        if self._loop is None:
            return
        began_s, delay_s = self._loop.time(), self._tick_s
        lag_ms = (began_s - self._due_s) * 1000
        self.lag_ms_max = max(self.lag_ms_max, int(lag_ms))
        try:
            self._on_lag(lag_ms)
            self._read_rest()
            delay_s = self._runtime.tick() / 1000
        finally:
            self._due_s, self._handle = math.inf, None
            self._arm(began_s + delay_s)

    def stop(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._loop = None
