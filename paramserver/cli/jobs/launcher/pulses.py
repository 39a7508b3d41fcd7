"""Detects a hang in a job with --restart-together, whose steps the servers do not see.

While a worker is in the loop of a `Run`, it writes a new value to a file at each step. Otherwise, the file is empty.
"""

from __future__ import annotations

import time
from pathlib import Path

VARIABLE = "PARAMSERVER_PULSE"


class Pulse:
    """The file of one run of a worker."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.seen = False
        """Whether the worker has reported a step."""
        self._value, self._changed_s = b"", 0.0
        path.write_bytes(b"")

    def silent_s(self) -> float:
        """Return how long the worker has been in a loop without a step, as far as earlier calls have observed that."""
        value, now_s = self.path.read_bytes(), time.monotonic()
        if not value or value != self._value:
            self._value, self._changed_s = value, now_s
        self.seen |= bool(value)
        return now_s - self._changed_s
