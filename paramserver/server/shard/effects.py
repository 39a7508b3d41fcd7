"""Defers callbacks until the leader's state is consistent again.

A callback may re-enter the leader at once. For example, a stream offers its next frame as soon as the previous frame is
admitted. Code that changes state therefore queues its callbacks with `post`. The outermost function runs them in order
with `flush`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any


class Effects:
    __slots__ = ("_calls", "_flushing")

    def __init__(self) -> None:
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._flushing = False

    def post(self, call: Callable[..., object], *arguments: Any) -> None:
        self._calls.append((call, arguments))

    def flush(self) -> None:
        """Run all queued calls, including calls that they queue. A nested `flush` does nothing."""
        if self._flushing:
            return
        self._flushing = True
        try:
            while self._calls:
                call, arguments = self._calls.popleft()
                call(*arguments)
        finally:
            self._flushing = False
