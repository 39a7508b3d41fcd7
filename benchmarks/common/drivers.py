"""Client processes that a benchmark directs. Each reads one order per line of JSON, and responds with a list."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

MARK = "@"
"""Begins the line of a response, because libraries print to standard output too."""


class DriverExited(RuntimeError):
    """A client process has exited. Its standard error has the reason."""


def cpu_ms(pids: Iterable[int]) -> np.ndarray:
    """Return the CPU time of each process. Its POSIX clock is more precise than the ticks in /proc."""
    return np.array([time.clock_gettime(~pid << 3 | 2) * 1e3 for pid in pids])


def orders() -> Iterator[Any]:
    """In a client process, yield each order."""
    return map(json.loads, sys.stdin)


def respond(items: list[Any]) -> None:
    """In a client process, respond to the last order, or report that the process is ready."""
    print(f"\n{MARK}{json.dumps(items)}", flush=True)


class Drivers:
    """The client processes of the system `name`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._processes: list[subprocess.Popen[str]] = []

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def start(
        self, commands: Iterable[Sequence[object]], environment: Mapping[str, str], directory: object
    ) -> list[Any]:
        """Start a process per command, and return their first responses, joined."""
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **environment}
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": directory}
        for command in commands:
            self._processes.append(subprocess.Popen(list(map(str, command)), env=environment, text=True, **pipes))
        return self._responses()

    def ask(self, order: Any) -> list[Any]:
        """Send the order to every process, and return their responses, joined."""
        for process in self._processes:
            print(json.dumps(order), file=process.stdin, flush=True)
        return self._responses()

    def _responses(self) -> list[Any]:
        lines = [next((line for line in one.stdout or () if line.startswith(MARK)), None) for one in self._processes]
        if None in lines:
            raise DriverExited(f"a client process of {self._name} exited")
        return [item for line in lines if line for item in json.loads(line.removeprefix(MARK))]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()
