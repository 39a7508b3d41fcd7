"""The selector of the servers' and clients' event loops, which polls once per wake-up instead of once per callback.

asyncio polls its sockets between any two generations of callbacks. One message causes a chain of up to five of them
(future, task, event, task), and each poll is a system call that also passes the GIL to another thread.

Invariant: a socket that is ready waits at most BATCH_S longer than without this selector.
"""

from __future__ import annotations

import selectors
import time

BATCH_S = 0.001
"""How long callbacks that are ready may continue without a poll."""


class BatchingSelector(selectors.DefaultSelector):
    """For `asyncio.SelectorEventLoop`."""

    _polled_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and time.monotonic() - self._polled_s < BATCH_S:
            return []
        ready = super().select(timeout)
        self._polled_s = time.monotonic()
        return ready
