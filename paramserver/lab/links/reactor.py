"""Implements the proxy's single-threaded event loop, with epoll and timers.

After `forget`, a descriptor's callback is not called again, even if the current poll already reported an event for it.
"""

from __future__ import annotations

import heapq
import itertools
import select
import time
from collections.abc import Callable
from typing import TypeAlias

READ = select.EPOLLIN
WRITE = select.EPOLLOUT
_ENDED = select.EPOLLHUP | select.EPOLLERR
Ready: TypeAlias = Callable[[bool, bool], None]
"""A callback that receives the arguments (readable, writable)."""


class Reactor:
    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[int, Ready]] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self.stopped = False

    def now(self) -> float:
        return time.monotonic()

    def watch(self, descriptor: int, events: int, ready: Ready) -> None:
        """Call `ready` whenever one of `events` is pending (level-triggered).

        If `events` is 0, the descriptor is unregistered. epoll reports a hang-up even if no events are requested, and
        it would do so forever.
        """
        known = self._watched.get(descriptor)
        if not events:
            self.forget(descriptor)
        elif known is None:
            self._epoll.register(descriptor, events)
            self._watched[descriptor] = (events, ready)
        elif known[0] != events:
            self._epoll.modify(descriptor, events)
            self._watched[descriptor] = (events, ready)

    def forget(self, descriptor: int) -> None:
        if self._watched.pop(descriptor, None) is not None:
            self._epoll.unregister(descriptor)

    def at(self, due_s: float, call: Callable[[], None]) -> None:
        """Call `call` once at `due_s`. A timer cannot be cancelled, so `call` must check if it is still needed."""
        heapq.heappush(self._timers, (due_s, next(self._order), call))

    def run(self) -> None:
        while not self.stopped:
            self.turn(None)

    def turn(self, wait_s: float | None) -> None:
        if self._timers:
            left_s = max(0.0, self._timers[0][0] - self.now())
            wait_s = left_s if wait_s is None else min(wait_s, left_s)
        for descriptor, events in self._epoll.poll(wait_s):
            known = self._watched.get(descriptor)
            if known is None:
                continue
            wanted, ready = known
            ended = bool(events & _ENDED)
            ready(
                bool(wanted & READ) and (ended or bool(events & READ)),
                bool(wanted & WRITE) and (ended or bool(events & WRITE)),
            )
        now = self.now()
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[2]()

    def close(self) -> None:
        self._epoll.close()
