"""Records a run's events as readable lines, and as one hash for comparing runs.

The hash covers every line, including lines that were discarded. The text of a line must depend only on the seed.
"""

from __future__ import annotations

from collections import deque

import xxhash

from paramserver.consensus.simulation.schedule import MS, Scheduler

LINES_MAX = 3000
"""The number of recent lines to keep. Older lines are only counted."""


class Trace:
    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._lines: deque[tuple[int, str, str]] = deque(maxlen=LINES_MAX)
        self._hash = xxhash.xxh3_128()
        self._count = 0

    def add(self, who: str, what: str) -> None:
        """Add a line. `who` names the node, client or component where the event happened."""
        now_us = self._scheduler.now_us
        self._hash.update(f"{now_us} {who} {what}\n".encode())
        self._lines.append((now_us, who, what))
        self._count += 1

    def hash(self) -> str:
        """Return a hash that is equal for two runs exactly when their traces are equal."""
        return str(self._hash.hexdigest())

    def text(self, lines: int = LINES_MAX) -> str:
        """Return the last lines, oldest first, with times in milliseconds."""
        shown = list(self._lines)[-lines:]
        missing = self._count - len(shown)
        head = [f"... {missing} earlier lines"] if missing else []
        return "\n".join([*head, *(f"{at / MS:11.3f}  {who:<10} {what}" for at, who, what in shown)])
