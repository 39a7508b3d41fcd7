"""What a process is told to do, a line of a file at a time, and what it tells. Must not know: what that is."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

POLL_S = 0.002


def tell(**facts: Any) -> None:
    # In one piece: threads tell at the same time.
    sys.stdout.write(json.dumps({"at": time.monotonic(), **facts}) + "\n")
    sys.stdout.flush()


def told(output: str) -> list[dict[str, Any]]:
    """What a process has told so far."""
    return [json.loads(line) for line in output.splitlines(keepends=True) if line[:1] == "{" and line[-1:] == "\n"]


def give(file: Path, word: str) -> None:
    with file.open("a") as orders:
        orders.write(f"{word}\n")


def taken(file: Path) -> Iterator[str]:
    """Each order, once it is there."""
    done = 0
    while True:
        lines = file.read_text().splitlines(keepends=True) if file.exists() else []
        for line in lines[done:]:
            if line.endswith("\n"):
                done += 1
                yield line.strip()
        time.sleep(POLL_S)
