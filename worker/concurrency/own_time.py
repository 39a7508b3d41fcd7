"""Measures when a script runs its own code, such as a validation, instead of waiting for the servers.

Only a chaos run starts the measurement. It subtracts these pauses from the stalls that it reports (F6 own-time).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

PAUSE_S_MIN = 0.005
BRIEF_CALL_S = 0.05
"""A shorter call belongs to the script's own time, like a lookup during a validation. A step never does."""


class OwnTime:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._since_s: float | None = None
        self._running: dict[object, float] = {}
        self._waits: list[tuple[float, float]] = []

    def call(self, *, is_step: bool) -> contextlib.AbstractContextManager[None]:
        """Return a context that lasts as long as a call to the servers."""
        return contextlib.nullcontext() if self._since_s is None else self._waiting(0.0 if is_step else BRIEF_CALL_S)

    @contextlib.contextmanager
    def _waiting(self, least_s: float) -> Iterator[None]:
        with self._lock:
            self._running[call := object()] = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                began_s, now_s = self._running.pop(call), time.monotonic()
                if now_s - began_s >= least_s:
                    self._waits.append((began_s, now_s))

    def take_pauses(self) -> list[tuple[float, float]]:
        """Return the periods without a call since this method was last called. The first call starts measuring."""
        with self._lock:
            now_s = time.monotonic()
            waits = sorted([*self._waits, *((began_s, now_s) for began_s in self._running.values())])
            free_s = now_s if self._since_s is None else self._since_s
            self._since_s, self._waits = now_s, []
        pauses = []
        for began_s, ended_s in [*waits, (now_s, now_s)]:
            if began_s - free_s >= PAUSE_S_MIN:
                pauses.append((free_s, began_s))
            free_s = max(free_s, ended_s)
        return pauses


own_time = OwnTime()
"""All clients of a process share this measurement."""
