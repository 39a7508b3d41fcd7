"""Communication with a child process, which reads one order per line from a file and prints events as JSON lines."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

POLL_S = 0.002


def emit(**fields: Any) -> None:
    # Use a single write, because several threads print concurrently.
    sys.stdout.write(json.dumps({"at": time.monotonic(), **fields}) + "\n")
    sys.stdout.flush()


def parse_events(output: str) -> list[dict[str, Any]]:
    """Return the events in a process's output so far."""
    return [json.loads(line) for line in output.splitlines(keepends=True) if line[:1] == "{" and line[-1:] == "\n"]


def send_order(file: Path, order: str) -> None:
    with file.open("a") as orders:
        orders.write(f"{order}\n")


def follow_orders(file: Path) -> Iterator[str]:
    """Yield each order as soon as it is appended to the file."""
    done = 0
    while True:
        lines = file.read_text().splitlines(keepends=True) if file.exists() else []
        for line in lines[done:]:
            if line.endswith("\n"):
                done += 1
                yield line.strip()
        time.sleep(POLL_S)
