"""An event loop selector that skips redundant polls. Servers and clients both use it.

asyncio polls its sockets in every iteration of the loop. One message can cause up to five iterations, because a future
wakes a task, which sets an event, which wakes another task. Each poll is a system call that also releases the GIL to
another thread. This selector skips a non-blocking poll if the last poll was less than BATCH_S ago, so it delays a ready
socket by at most BATCH_S.
"""

from __future__ import annotations

import selectors
import time

BATCH_S = 0.001
"""How long the loop may run callbacks without polling."""


class BatchingSelector(selectors.DefaultSelector):
    """A selector for `asyncio.SelectorEventLoop`."""

    _polled_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and time.monotonic() - self._polled_s < BATCH_S:
            return []
        ready = super().select(timeout)
        self._polled_s = time.monotonic()
        return ready
