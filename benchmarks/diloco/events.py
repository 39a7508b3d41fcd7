"""Communication with a training process, which prints events as JSON lines and waits for files as signals."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any, TypeAlias

Event: TypeAlias = dict[str, Any]
POLL_S, START_POLL_S = 0.002, 0.05
LOADED = "imports are complete"


def emit(**fields: Any) -> None:
    """Print an event with the current time."""
    print(json.dumps({"at": time.monotonic(), **fields}), file=sys.__stdout__, flush=True)


def parse_events(text: str) -> list[Event]:
    """Return the events in a process's output, ignoring other text and an incomplete last line."""
    lines = text.splitlines(keepends=True)
    return [json.loads(line) for line in lines if line.startswith('{"at"') and line.endswith("\n")]


def await_start(path: str) -> None:
    """Report that the imports are complete, and wait for the file. This keeps import time out of the measurements."""
    print(LOADED, flush=True)
    while not Path(path).exists():
        time.sleep(START_POLL_S)


def await_file(path: str) -> None:
    """Wait until the file exists."""
    while not Path(path).exists():
        time.sleep(POLL_S)
