"""Manages the processes and directories of one system under measurement.

`close` kills every process, including those that the system started itself.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

from benchmarks.push_pull.trees import Tree
from paramserver.processes.child import Child
from paramserver.processes.patience import Patience
from paramserver.processes.ports import ReservedPorts

START_TIMEOUT_S = 60.0


class SystemFailed(RuntimeError):
    """A process exited or made no progress in time. The message includes its last output."""


class Processes:
    """A temporary directory under `parent`, and the processes that a subclass or a `Launcher` starts."""

    name = ""
    poll_s = 0.02

    def __init__(self, *, malloc: bool, parent: Path | None = None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="paramserver-bench-", dir=parent))
        self.tree = Tree(malloc=malloc)
        self.children: list[Child] = []
        self._folders = [self.folder]

    def start(self) -> None:
        """Called when the `with` block begins. A subclass starts its processes here."""

    def ports(self, count: int) -> tuple[int, ...]:
        """Return free loopback ports. They are not held, because not every peer binds with SO_REUSEADDR."""
        with ReservedPorts(count) as ports:
            return ports.numbers

    def socket_folder(self) -> Path:
        """A new directory whose path is short enough for Unix sockets."""
        self._folders.append(Path(tempfile.mkdtemp(prefix="psray-", dir="/tmp")))
        return self._folders[-1]

    def child(self, name: str, command: Sequence[object]) -> Child:
        log = self.folder / f"{name.replace(' ', '-')}.log"
        started = Child(name, [str(word) for word in command], log, environment=self.tree.environment)
        self.children.append(started)
        started.start()
        return started

    def check(self) -> None:
        """Called during `wait`. A subclass can raise `SystemFailed` here if a process has exited unexpectedly."""

    def wait(self, condition: Callable[[], bool], what: str, timeout_s: float = START_TIMEOUT_S) -> None:
        patience = Patience(timeout_s)
        while not condition():
            self.check()
            if patience.over:
                output = "\n".join(f"{child.name}: {child.last_words()}" for child in self.children)
                raise SystemFailed(f"{self.name}: no {what} within {timeout_s:g} s\n{output}")
            time.sleep(self.poll_s)

    def close(self) -> None:
        for pid in self.tree.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for child in self.children:
            child.kill()
        for directory in self._folders:
            shutil.rmtree(directory, ignore_errors=True)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
