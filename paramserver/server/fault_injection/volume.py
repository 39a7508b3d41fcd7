"""Emulates a volume with a limited write rate and capacity.

The limits must hold from a server's first write, so they come from its environment and not from the control socket.
"""

from __future__ import annotations

import threading
import time

from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.filesystem import OsFile, OsFileSystem

VARIABLE = "PARAMSERVER_INJECTED_VOLUME"
"""The environment variable that holds the arguments of `Volume` as a JSON object."""


class Volume:
    """The limits that all files in `directory` share. A limit of 0 means unlimited. It is thread-safe."""

    def __init__(self, directory: str = "", bytes_per_s: float = 0.0, capacity_bytes: int = 0) -> None:
        self._directory = directory
        self.bytes_per_s = bytes_per_s
        self.capacity_bytes = capacity_bytes
        self._lock = threading.Lock()
        self._idle_at_s = 0.0
        self._known_free = 0

    def free_bytes(self) -> int:
        """Return the capacity minus the sizes of all files in the directory."""
        return max(0, self.capacity_bytes - OsFileSystem().tree_bytes(self._directory))

    def allocate(self, count: int) -> bool:
        """Take `count` bytes if they fit. The directory is measured only when the known free space runs out."""
        with self._lock:
            if count > self._known_free:
                self._known_free = self.free_bytes()
            if count > self._known_free:
                return False
            self._known_free -= count
            return True

    def await_write(self, count: int, began_s: float) -> None:
        """Wait until the volume would have completed this write and all earlier ones."""
        if not (bytes_per_s := self.bytes_per_s):
            return
        with self._lock:
            done_s = self._idle_at_s = max(self._idle_at_s, began_s) + count / bytes_per_s
        time.sleep(max(0.0, done_s - time.monotonic()))


def rate_limited(file_type: type[OsFile], volume: Volume) -> type[OsFile]:
    """Return a subclass whose writes wait for the volume. Unlike a wrapper, it also sees the zeros of `preallocate`."""

    class RateLimited(file_type):  # type: ignore[valid-type,misc]
        def _write_all(self, buffers: list[Payload], offset: int) -> int:
            began_s = time.monotonic()
            end: int = super()._write_all(buffers, offset)
            volume.await_write(end - offset, began_s)
            return end

    return RateLimited
