"""Lets one thread wait for a socket, while other threads change the events for which it waits."""

from __future__ import annotations

import contextlib
import select
import socket
from typing import Protocol

READABLE, WRITABLE = select.POLLIN, select.POLLOUT
"""The events, which have the same values in epoll."""


class Readiness(Protocol):
    """Begins by watching for READABLE. The end of the connection is always an event."""

    def watch(self, events: int) -> None:
        """Choose the events, also for a `wait` that is in progress."""

    def wait(self, timeout_s: float | None) -> int:
        """Return the events that have occurred, or 0 after the timeout."""

    def close(self) -> None: ...


def new_readiness(descriptor: int) -> Readiness:
    return _Epoll(descriptor) if hasattr(select, "epoll") else _Poll(descriptor)


class _Epoll:
    """On Linux, a change does not wake the waiting thread."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._epoll = descriptor, select.epoll()
        self._epoll.register(descriptor, READABLE)

    def watch(self, events: int) -> None:
        self._epoll.modify(self._descriptor, events)

    def wait(self, timeout_s: float | None) -> int:
        ready = self._epoll.poll(timeout_s, 1)
        return ready[0][1] if ready else 0

    def close(self) -> None:
        self._epoll.close()


class _Poll:
    """Elsewhere, each change wakes the thread through a pair of sockets, and the thread waits again."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._events = descriptor, READABLE
        self._changes, self._changed = socket.socketpair()
        self._changes.setblocking(False)

    def watch(self, events: int) -> None:
        self._events = events
        with contextlib.suppress(BlockingIOError):  # The thread has enough notices.
            self._changes.send(b"\0")

    def wait(self, timeout_s: float | None) -> int:
        while True:
            poll = select.poll()
            poll.register(self._descriptor, self._events)
            poll.register(self._changed, READABLE)
            ready = dict(poll.poll(None if timeout_s is None else 1000 * timeout_s))
            if not ready or self._descriptor in ready:
                return ready.get(self._descriptor, 0)
            self._changed.recv(4096)

    def close(self) -> None:
        self._changes.close()
        self._changed.close()
