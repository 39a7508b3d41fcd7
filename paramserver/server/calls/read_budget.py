"""Limits the memory of responses that are waiting for clients to read them.

`RetainedBuffers` counts the weights that are queued for push streams. A buffer counts once, however many streams refer
to it.

`WritingRoom` counts the blocks of weights that are being sent in response to pulls. A single block is always admitted
when nothing else is being sent, so a pull cannot wait forever. Waiting pulls are admitted in order. If any pull is
waiting, the writes in progress get a shorter timeout, so that a stalled client frees its memory sooner.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Sequence


class RetainedBuffers:
    """Counts the bytes of shared buffers that queued replies keep alive."""

    __slots__ = ("_count", "bytes", "bytes_max", "bytes_most")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self.bytes_most = 0
        self._count: dict[int, int] = {}
        """Maps the identity of each buffer to its number of holders."""

    @property
    def scarce(self) -> bool:
        """Whether more than half of the limit is in use."""
        return 2 * self.bytes > self.bytes_max

    def take(self, payloads: Sequence[memoryview | bytes]) -> bool:
        """Add a holder of these buffers. Return False instead if that would exceed the limit."""
        keys, added = list(map(_identity, payloads)), 0
        for key, payload in zip(keys, payloads, strict=True):
            added += 0 if key in self._count else len(payload)
        if added and self.bytes + added > self.bytes_max:
            return False
        self.bytes += added
        self.bytes_most = max(self.bytes_most, self.bytes)
        for key in keys:
            self._count[key] = self._count.get(key, 0) + 1
        return True

    def give(self, payloads: Sequence[memoryview | bytes]) -> None:
        for payload in payloads:
            key = _identity(payload)
            self._count[key] -= 1
            if not self._count[key]:
                del self._count[key]
                self.bytes -= len(payload)


def _identity(payload: memoryview | bytes) -> int:
    """Return an id for the underlying buffer, which is unique for as long as the buffer is alive."""
    return id(payload.obj if isinstance(payload, memoryview) else payload)


class NoRoom(Exception):
    """The queue of blocks that are waiting to be written is full."""


class WritingRoom:
    """Lets pull responses write up to `bytes_max` bytes at a time. Another `bytes_max` bytes may wait in a queue."""

    __slots__ = ("_patience_s", "_timeout_s", "_waiting", "_writing", "bytes", "bytes_max", "bytes_most", "waiting")

    def __init__(self, bytes_max: int, *, timeout_ms: int, patience_ms: int) -> None:
        """A write times out after `timeout_ms`, or after `patience_ms` if other blocks are waiting."""
        self.bytes_max = bytes_max
        self.bytes = 0
        self.bytes_most = 0
        self.waiting = 0
        """The total size of the waiting blocks, in bytes."""
        self._timeout_s = timeout_ms / 1000
        self._patience_s = patience_ms / 1000
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._writing: dict[asyncio.Timeout, float] = {}
        """Maps the timeout of each write in progress to the write's start time."""

    @contextlib.asynccontextmanager
    async def room(self, size: int) -> AsyncGenerator[None]:
        """Wait until `size` bytes are available, and reserve them. Raise `NoRoom` if the queue is full."""
        await self._enter(size)
        try:
            yield
        finally:
            self.bytes -= size
            self._serve()

    @contextlib.asynccontextmanager
    async def write(self) -> AsyncGenerator[None]:
        """Apply the timeout to one write. Raise `TimeoutError` if the client reads too slowly."""
        now_s = asyncio.get_running_loop().time()
        limit_s = self._patience_s if self._waiting else self._timeout_s
        async with asyncio.timeout_at(now_s + limit_s) as timeout:
            self._writing[timeout] = now_s
            try:
                yield
            finally:
                del self._writing[timeout]

    async def _enter(self, size: int) -> None:
        if not self._waiting and self._fits(size):
            self._take(size)
            return
        if self._waiting and self.waiting + size > self.bytes_max:
            raise NoRoom
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, future))
        self.waiting += size
        self._hurry()
        try:
            await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self.bytes -= size  # The space was granted just before the cancellation.
            self._serve()
            raise
        finally:
            self.waiting -= size

    def _fits(self, size: int) -> bool:
        return self.bytes == 0 or self.bytes + size <= self.bytes_max

    def _take(self, size: int) -> None:
        self.bytes += size
        self.bytes_most = max(self.bytes_most, self.bytes)

    def _serve(self) -> None:
        while self._waiting:
            size, future = self._waiting[0]
            if not future.done():
                if not self._fits(size):
                    return
                self._take(size)
                future.set_result(None)
            self._waiting.popleft()

    def _hurry(self) -> None:
        """Shorten the timeouts of the writes in progress, because a block is now waiting."""
        now_s = asyncio.get_running_loop().time()
        for timeout, begun_s in self._writing.items():
            due_s = max(now_s, begun_s + self._patience_s)
            when_s = timeout.when()
            if not timeout.expired() and when_s is not None and due_s < when_s:
                timeout.reschedule(due_s)
