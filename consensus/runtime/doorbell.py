"""Wakes the host's event loop for its mailbox.

`call_soon_threadsafe` creates a handle, sends on a socket pair, and receives from it twice. A pipe needs one write and
one read. Invariant: the pipe stays open while any thread can still ring. Must not know: what the letters are.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable


class Doorbell:
    """The `wake` of one `Mailbox`, which rings at most about once per thread until it has been read."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._read: Callable[[], None] = lambda: None
        self._heard, self._rung = os.pipe()
        for end in (self._heard, self._rung):
            weakref.finalize(self, os.close, end).atexit = False
        os.set_blocking(self._heard, False)
        loop.add_reader(self._heard, self._answer)

    def __call__(self, read: Callable[[], None]) -> None:
        """Have the loop call `read`. Raises `RuntimeError` when the loop is closed."""
        if self._loop.is_closed():
            raise RuntimeError("the event loop is closed")
        self._read = read
        os.write(self._rung, b"\0")

    def _answer(self) -> None:
        os.read(self._heard, 256)
        self._read()
