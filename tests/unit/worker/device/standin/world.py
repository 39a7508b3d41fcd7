"""Shared state of the mock CuPy: stream queues, memory and injected faults.

Queued work runs as late as possible, or as soon as possible on `early` streams. Both extremes expose missing
synchronization. This module must not depend on the arrays or kernels.
"""

from __future__ import annotations

import ctypes
import itertools
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import numpy as np

POISON = 0xA5
"""The poison byte that fills freed and uninitialized memory."""


class CUDARuntimeError(RuntimeError):
    def __init__(self, status: int) -> None:
        self.status = status
        super().__init__(f"cudaError{status}: injected")


class OutOfMemoryError(MemoryError):
    def __init__(self, size: int, total: int, limit: int = 0) -> None:
        super().__init__(f"Out of memory allocating {size:,} bytes (allocated so far: {total:,} bytes).")


CUDARuntimeError.__module__ = "cupy_backends.cuda.api.runtime"
OutOfMemoryError.__module__ = "cupy.cuda.memory"


def weak_view(array: np.ndarray) -> np.ndarray:
    """Return a view of the array's memory that does not keep that memory alive."""
    assert array.flags.c_contiguous
    raw = (ctypes.c_uint8 * array.nbytes).from_address(array.ctypes.data)
    return np.frombuffer(raw, array.dtype).reshape(array.shape)


class Mark:
    """The point in a stream at which an event was recorded."""

    def __init__(self, stream: Queue) -> None:
        self.stream = stream
        self.done = False


@dataclass(frozen=True)
class Wait:
    """Blocks the rest of a stream until `mark` is done."""

    mark: Mark


@dataclass(frozen=True)
class Work:
    what: str
    run: Callable[[], None]


class Queue:
    """The pending work of a stream.

    An `early` queue runs work immediately until it must wait for another stream. Other queues run work only when a
    caller waits for it.
    """

    def __init__(self, world: World, early: bool) -> None:
        self._world = world
        self._given: deque[Mark | Wait | Work] = deque()
        self.early = early

    def enqueue(self, what: str, work: Callable[[], None]) -> None:
        self._put(Work(what, work))

    def mark(self) -> Mark:
        mark = Mark(self)
        self._put(mark)
        return mark

    def wait(self, mark: Mark) -> None:
        self._put(Wait(mark))

    def run(self, until: Mark | None = None) -> None:
        """Run the queue up to `until`, or to its end. Work that it depends on in other streams runs first."""
        with self._world.lock:
            self._until(until)
            self._world.advance()

    def _until(self, until: Mark | None) -> None:
        while self._given and not (until is not None and until.done):
            mark = self._blocked()
            if mark is None:
                self._next()
            else:
                mark.stream._until(mark)

    def _blocked(self) -> Mark | None:
        """Return the unfinished mark that the next item waits for, if any.

        This keeps no reference to other items, because freeing an array can run the queue.
        """
        head = self._given[0]
        return head.mark if isinstance(head, Wait) and not head.mark.done else None

    def advance(self) -> bool:
        """Run items until the queue is empty or blocked, and return whether any ran."""
        progressed = False
        while self._given and self._blocked() is None:
            self._next()
            progressed = True
        return progressed

    def _put(self, operation: Mark | Wait | Work) -> None:
        with self._world.lock:
            self._given.append(operation)
            if self.early:
                self._world.advance()

    def _next(self) -> None:
        operation = self._given.popleft()
        if isinstance(operation, Mark):
            operation.done = True
        elif isinstance(operation, Work):
            self._world.executing(operation.what)
            operation.run()


class World:
    def __init__(self, *, compiled: bool = False, early: Collection[int] = (), devices: int = 1) -> None:
        """`early` lists the eager streams by creation order, from 0. `devices` is the number of GPUs."""
        self.devices = devices
        self.contexts: set[int] = set()
        """The GPUs that were ever selected. Since CUDA 12, `cudaSetDevice` creates a context."""
        self.strays: set[str] = set()
        """The calls of the client's threads before they selected a GPU. On every rank, those would open GPU 0."""
        self._early = frozenset(early)
        self.lock = threading.RLock()
        self.compiled = compiled
        """Whether kernels run as compiled C instead of as NumPy reference implementations."""
        self.counts: Counter[str] = Counter()
        """Counts of calls and executions, such as "launch gather", "execute gather" and "copy pageable"."""
        self.limit: int | None = None
        """The device's memory capacity in bytes."""
        self.used = 0
        self.lost: Exception | None = None
        """Raised by every call from now on."""
        self._faults: dict[str, list[tuple[int, Exception]]] = {}
        self._gone: list[tuple[int, np.ndarray]] = []
        """Freed memory. It is poisoned but stays allocated, so that a use after free does not crash pytest."""
        self._pointers = itertools.count(0x1000)
        self.queues: dict[int, Queue] = {}
        self.pinned: list[tuple[int, int]] = []
        """The address and size of each pinned buffer."""
        self.current = threading.local()

    # --- faults

    def fail(self, what: str, error: Exception, after: int = 0) -> None:
        """Make one call of `what` raise `error`, after `after` more successful calls.

        For "execute <kernel>", the device fails when the kernel runs, and all later calls raise.
        """
        self._faults.setdefault(what, []).append((self.counts[what] + after, error))

    def opens_current_device(self, what: str) -> None:
        if (name := threading.current_thread().name).startswith("paramserver") and not hasattr(self.current, "device"):
            self.strays.add(f"{what} on {name}")

    def called(self, what: str) -> None:
        self.opens_current_device(what)
        with self.lock:
            if self.lost is not None:
                raise self.lost
            if (error := self._due(what)) is not None:
                raise error

    def executing(self, what: str) -> None:
        if (error := self._due(f"execute {what}")) is not None:
            self.lost = error
        if self.lost is not None:
            raise self.lost

    def _due(self, what: str) -> Exception | None:
        number = self.counts[what]
        self.counts[what] += 1
        faults = self._faults.get(what, [])
        for fault in faults:
            if fault[0] == number:
                faults.remove(fault)
                return fault[1]
        return None

    # --- streams

    def queue(self, pointer: int) -> Queue:
        with self.lock:
            if pointer not in self.queues:
                self.queues[pointer] = Queue(self, len(self.queues) - 1 in self._early)  # the first is the null stream
            return self.queues[pointer]

    def advance(self) -> None:
        with self.lock:
            while any(queue.advance() for queue in self.queues.values() if queue.early):
                pass

    def pointer(self) -> int:
        return next(self._pointers)

    # --- devices

    @property
    def device(self) -> int:
        """The calling thread's current device."""
        return getattr(self.current, "device", 0)

    @device.setter
    def device(self, number: int) -> None:
        if not 0 <= number < self.devices:
            raise CUDARuntimeError(101)
        self.current.device = number
        self.contexts.add(number)

    # --- memory

    def allocate(self, size: int) -> Memory:
        self.called("malloc")
        with self.lock:
            if self.limit is not None and self.used + size > self.limit:
                raise OutOfMemoryError(size, self.used, self.limit)
            self.used += size
        memory = Memory(size, self.device)
        weakref.finalize(memory, self._free, memory.bytes, size)
        return memory

    def _free(self, content: np.ndarray, size: int) -> None:
        with self.lock:
            self.used -= size
        content.fill(POISON)
        self._gone.append((content.ctypes.data, content))

    def pin(self, size: int) -> Any:
        """Allocate a pinned buffer. As on a GPU, pending copies hold only its address and do not keep it alive."""
        buffer = np.full(size, POISON, np.uint8)
        place = (buffer.ctypes.data, buffer.nbytes)
        self.pinned.append(place)
        raw = (ctypes.c_uint8 * size).from_address(buffer.ctypes.data)
        weakref.finalize(raw, self._unpinned, place, buffer)
        return raw

    def _unpinned(self, place: tuple[int, int], buffer: np.ndarray) -> None:
        self.pinned.remove(place)
        buffer.fill(POISON)
        self._gone.append((buffer.ctypes.data, buffer))

    def is_gone(self, address: int) -> bool:
        """Return whether the address points into freed memory."""
        return any(0 <= address - start < memory.nbytes for start, memory in self._gone)

    def is_pinned(self, array: np.ndarray) -> bool:
        at = array.ctypes.data
        return any(start <= at and at + array.nbytes <= start + size for start, size in self.pinned)


class Memory:
    """An allocation of device memory."""

    def __init__(self, size: int, device: int) -> None:
        self.device = device
        # Align as CUDA does, because the codecs read 16 bytes at a time.
        buffer = np.empty(size + 512, np.uint8)
        start = -buffer.ctypes.data % 512
        self.bytes = buffer[start : start + size]
        self.bytes.fill(POISON)
