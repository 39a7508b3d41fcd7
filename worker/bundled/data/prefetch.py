"""Prepares the values for upcoming steps, such as batches, on a background thread.

The thread calls `make` for consecutive steps, and stays a limited number of steps ahead. `get(step)` returns the result
of `make(step)` or raises its exception, regardless of timing. The thread has exited when `close` returns.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from types import TracebackType

AHEAD = 4
"""The maximum number of values that are ready or being prepared."""
LOOK_S = 0.5
"""How often a waiting thread wakes to notice Ctrl-C (see worker/concurrency/event_loop.py)."""


class Prefetch[T]:
    """Prefetches the values for the steps `first` to `last` - 1. One thread must call `get` for these steps in order.

    with Prefetch(make, first, last) as values:
        values.get(first)
    """

    def __init__(self, make: Callable[[int], T], first: int, last: int, ahead: int = AHEAD) -> None:
        if ahead < 1:
            raise ValueError(f"ahead {ahead}: expected at least 1")
        self._make, self._next, self._last, self._ahead = make, first, last, ahead
        self._ready: deque[tuple[int, T]] = deque()
        self._error: BaseException | None = None
        self._closed = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, args=(first,), name="prefetch", daemon=True)
        self._thread.start()

    def get(self, step: int) -> T:
        """Wait for the value of `step`. Raises the exception of `make`, or ValueError if `step` is out of order."""
        with self._changed:
            if step != self._next or step >= self._last:
                raise ValueError(f"step {step}: the next is {self._next}, the last {self._last - 1}")
            while not self._ready:
                if self._error is not None:
                    raise self._error
                if self._closed:
                    raise ValueError("closed")
                self._changed.wait(LOOK_S)
            made, value = self._ready.popleft()
            if made != step:
                raise AssertionError(f"expected the value of step {step}, found that of step {made}")
            self._next += 1
            self._changed.notify_all()
            return value

    def close(self) -> None:
        """Stop the thread, and wait for a running `make` call to finish. A second call does nothing."""
        with self._changed:
            self._closed = True
            self._ready.clear()
            self._changed.notify_all()
        self._thread.join()

    def __enter__(self) -> Prefetch[T]:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _run(self, step: int) -> None:
        while step < self._last:
            with self._changed:
                while len(self._ready) >= self._ahead and not self._closed:
                    self._changed.wait()
                if self._closed:
                    return
            try:
                value = self._make(step)
            except BaseException as error:
                with self._changed:
                    self._error = error
                    self._changed.notify_all()
                return
            with self._changed:
                if not self._closed:
                    self._ready.append((step, value))
                self._changed.notify_all()
            step += 1
