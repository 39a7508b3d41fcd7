"""Wake the event loop from another thread when its `Mailbox` has callbacks to run.

This is a cheaper alternative to `call_soon_threadsafe`, which creates a handle, sends on a socket pair and receives
from it twice. A pipe needs only one write and one read. The pipe is closed only when the `Doorbell` is garbage
collected, so no thread can write to a closed descriptor.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable


class Doorbell:
    """The `wake` function of one `Mailbox`.

    The pipe cannot fill up, because the mailbox does not call this again until the loop has read the pipe. Threads that
    post at the same moment add at most one byte each.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._read: Callable[[], None] = lambda: None
        self._heard, self._rung = os.pipe()
        for end in (self._heard, self._rung):
            weakref.finalize(self, os.close, end).atexit = False
        os.set_blocking(self._heard, False)
        loop.add_reader(self._heard, self._answer)

    def __call__(self, read: Callable[[], None]) -> None:
        """Make the event loop call `read`. Raises `RuntimeError` if the loop is closed."""
        if self._loop.is_closed():
            raise RuntimeError("the event loop is closed")
        self._read = read
        os.write(self._rung, b"\0")

    def _answer(self) -> None:
        os.read(self._heard, 256)
        self._read()
