"""Reserve file descriptors for a server's log, snapshots and peer connections.

Client connections can exhaust the descriptors of the process or the machine. The reserve holds some descriptors open on
/dev/null, and closes one of them when the server runs out of descriptors for a file or connection that it needs. The
reserve is empty until `keep` is called. Each process has a single reserve, because the limit on open files applies to
the entire process.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)
"""The error codes for running out of descriptors. The failed call had no effect and can be retried later."""


def is_shortage(error: BaseException | None) -> bool:
    return isinstance(error, OSError) and error.errno in NO_DESCRIPTOR


class Reserve:
    """A thread-safe reserve of file descriptors."""

    def __init__(self) -> None:
        self._held: list[int] = []
        self._wanted = 0
        self._lock = threading.Lock()

    def keep(self, count: int) -> None:
        """Hold `count` descriptors from now on, or as many as are available."""
        with self._lock:
            self._wanted = count
            while len(self._held) > count:
                os.close(self._held.pop())
        self.refill()

    def open(self, call: Callable[[], T]) -> T:
        """Run `call`, which opens a descriptor, and return its result.

        If no descriptor is available, release one from the reserve and retry. Raises the call's `OSError` if the
        reserve is empty.
        """
        while True:
            try:
                return call()
            except OSError as error:
                if not is_shortage(error) or not self._give():
                    raise

    def briefly(self, call: Callable[[], T]) -> T:
        """Do the same as `open` for a call that closes its descriptor again, and then refill the reserve."""
        try:
            return self.open(call)
        finally:
            self.refill()

    def refill(self) -> bool:
        """Refill the reserve as far as possible, and return whether it is full.

        Call this after closing a descriptor, so that a client connection does not take the freed descriptor.
        """
        if len(self._held) >= self._wanted:
            return True
        with self._lock, contextlib.suppress(OSError):
            while len(self._held) < self._wanted:
                self._held.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        return len(self._held) >= self._wanted

    def used_up(self) -> bool:
        """Return whether the only remaining descriptors are those in the reserve."""
        if not self.refill():
            return True
        try:
            os.close(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            return is_shortage(error)
        return False

    def _give(self) -> bool:
        with self._lock:
            if not self._held:
                return False
            os.close(self._held.pop())
            return True


RESERVE = Reserve()


def raise_limit() -> int:
    """Raise the soft limit on open files to the hard limit if possible, and return the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            return hard
    return soft


def limit() -> int:
    """Return the current limit on open files."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
