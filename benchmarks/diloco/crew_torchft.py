"""Runs torchft's DiLoCo with its coordinator, the lighthouse. Each worker is its own replica group."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.diloco.crew import START_S, Crew, Plan, Worker
from benchmarks.diloco.environment import PYTHON
from benchmarks.diloco.events import LOADED
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

DEFAULTS = {"heartbeat_timeout_ms": 5_000, "join_timeout_ms": 60_000, "quorum_retries": 0, "connect_timeout_s": 60}
"""The defaults of the command `torchft_lighthouse` and of `Manager`."""
EQUAL = {**DEFAULTS, "heartbeat_timeout_ms": 1_000, "quorum_retries": 10, "connect_timeout_s": 2}
"""Settings that match paramserver: the heartbeat timeout equals its default grace period, and workers reconnect.

The join timeout keeps its default. If it is shorter than a round, a returning worker makes healthy workers miss their
quorums.
"""


class Torchft(Crew):
    name = "torchft"
    module = "benchmarks.diloco.torchft_member"

    def __init__(self, plan: Plan, options: Mapping[str, Any]) -> None:
        super().__init__(plan, options)
        self._folder = Path(tempfile.mkdtemp(prefix="torchft-"))
        self._children: list[Child] = []
        with ReservedPorts(1) as ports:
            self._port = ports.numbers[0]

    def __enter__(self) -> Torchft:
        self._lighthouse, self._spare = self._prepare_lighthouse("first"), self._prepare_lighthouse("spare")
        (self._folder / "first").touch()
        return self

    def _prepare_lighthouse(self, name: str) -> Child:
        """Start a lighthouse process, which begins to listen once the file `name` exists."""
        min_replicas = max(1, self.plan.workers - 1)
        numbers = (self._port, min_replicas, self.options["join_timeout_ms"], self.options["heartbeat_timeout_ms"])
        command = [str(PYTHON), "-m", self.module, "--lighthouse", str(self._folder / name), *map(str, numbers)]
        return self.start_process(f"{name} lighthouse", command, {})

    def await_loaded(self) -> None:
        self._lighthouse.await_line('{"at"', START_S)
        self._spare.await_line(LOADED, START_S)
        super().await_loaded()

    def __exit__(self, *error: Any) -> None:
        for child in self._children:
            child.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

    @property
    def servers(self) -> str:
        return f"127.0.0.1:{self._port}"

    @property
    def folder(self) -> Path:
        return self._folder

    def start_process(self, name: str, command: list[str], environment: dict[str, str]) -> Child:
        child = Child(name, command, self._folder / f"{name.replace(' ', '-')}.log", environment=environment)
        self._children.append(child)
        child.start()
        return child

    def kill_coordinator(self) -> Callable[[], None]:
        self._lighthouse.kill()
        return (self._folder / "spare").touch

    def steps_lost(self, worker: Worker) -> int:
        lost = [event for event in worker.events("round") if not event["counted"]]
        return len(lost) * self.plan.local_steps + worker.unsynced_steps()
