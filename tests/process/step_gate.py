"""Keeps a training program from running ahead of its test.

Usage: `python -m tests.process.step_gate DIRECTORY (-m MODULE | SCRIPT) ARGUMENT ...`

The program runs unmodified, but each push waits until the test allows its step or round. The servers see a slow worker
that keeps its lease. The gate is independent of the model being trained.
"""

from __future__ import annotations

import os
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import paramserver
from paramserver.worker.api.link import Link

POLL_S = 0.01


class StepGate:
    """The test's side of the gate. `allowed` is the number of steps that may run, initially zero."""

    def __init__(self, directory: Path) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="gate-", dir=directory))
        self.allowed = 0
        self.allow(0)

    def command(self, command: Sequence[str]) -> list[str]:
        """Wrap a Python command line so that it runs behind this gate."""
        return [command[0], "-m", __name__, str(self._directory), *command[1:]]

    def allow(self, steps: int) -> None:
        self.allowed = max(self.allowed, steps)
        (self._directory / "next").write_text(str(self.allowed))
        (self._directory / "next").replace(self._directory / "allowed")

    def arrived(self) -> int:
        """Return how many processes have reached their first push, and therefore hold a rank."""
        return len(list(self._directory.glob("arrived-*")))


def hold(directory: Path, kind: type, method: str, step_of: Callable[..., int]) -> None:
    """Patch a method so that it waits until the gate allows its step."""
    real = getattr(kind, method)

    def held(*arguments: Any, **named: Any) -> Any:
        (directory / f"arrived-{os.getpid()}").touch()
        while step_of(*arguments, **named) >= int((directory / "allowed").read_text()):
            time.sleep(POLL_S)
        return real(*arguments, **named)

    setattr(kind, method, held)


def main(directory: Path, args: list[str]) -> None:
    hold(directory, Link, "push_pull", lambda *_, step, **__: step)
    hold(directory, paramserver.Model, "push_pull", lambda model, *_, **__: model.step)
    hold(directory, paramserver.Model, "contribute", lambda model, *_, **__: model.round)
    sys.argv = args[1:] if args[0] == "-m" else args
    (runpy.run_module if args[0] == "-m" else runpy.run_path)(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
