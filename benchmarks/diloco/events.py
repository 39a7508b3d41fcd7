"""What a training process tells the benchmark, as JSON lines on its standard output.

Must not know: what is told.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any, TypeAlias

Event: TypeAlias = dict[str, Any]
POLL_S, START_POLL_S = 0.002, 0.05
LOADED = "imports are complete"


def tell(**facts: Any) -> None:
    print(json.dumps({"at": time.monotonic(), **facts}), file=sys.__stdout__, flush=True)


def told(text: str) -> list[Event]:
    """Whole lines alone; what else a process prints is left out."""
    lines = text.splitlines(keepends=True)
    return [json.loads(line) for line in lines if line.startswith('{"at"') and line.endswith("\n")]


def await_start(path: str) -> None:
    """Report that the imports are complete, and wait for the file. Their duration then affects no measurement."""
    print(LOADED, flush=True)
    while not Path(path).exists():
        time.sleep(START_POLL_S)


def await_file(path: str) -> None:
    """The sign to begin."""
    while not Path(path).exists():
        time.sleep(POLL_S)
