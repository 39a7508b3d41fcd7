"""Writes and reads the JSON-lines records of chaos workloads, in the format of `paramserver.lab.records`.

Each line is written with a single system call, so kill -9 can truncate only the last line. A restarted writer begins on
a new line.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

from paramserver.lab.records import WholeLines


class Lines:
    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        size = os.fstat(self._file).st_size
        if size and os.pread(self._file, 1, size - 1) != b"\n":
            os.write(self._file, b"\n")

    def write(self, event: str, time_s: float | None = None, **fields: Any) -> None:
        """Append an event. `time_s` is a value of `time.monotonic()`, and defaults to the current time."""
        line = json.dumps({"event": event, "time": time.monotonic() if time_s is None else time_s, **fields}) + "\n"
        os.write(self._file, line.encode())


class LineTail:
    """Reads a file while it is being written. An unfinished line is returned later, and a truncated one is skipped."""

    def __init__(self, path: Path) -> None:
        self._lines = WholeLines(path)

    def read(self) -> list[dict[str, Any]]:
        found = []
        for line in self._lines.read().splitlines():
            try:
                fields = json.loads(line)
            except ValueError:
                continue
            if isinstance(fields, dict) and "event" in fields and "time" in fields:
                found.append(fields)
        return found
