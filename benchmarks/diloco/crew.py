"""The base class that starts and controls the DiLoCo workers of either paramserver or torchft.

The benchmark signals a worker by creating files, and reads the events that the worker prints.
"""

from __future__ import annotations

import json
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.diloco.environment import PYTHON
from benchmarks.diloco.events import LOADED, Event, parse_events
from paramserver.processes.child import Child

MODEL = "run"
START_S = 240.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The size of a run. `pace_s` is the minimum duration of a local step."""

    workers: int
    rounds: int
    local_steps: int = 50
    pace_s: float


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker process. `torch_model.Work` describes `place` and the control files `go` and `breaks`."""

    process: Child
    place: int
    go: Path
    breaks: Path

    def events(self, key: str, since: float = 0.0) -> list[Event]:
        return [one for one in parse_events(self.process.output()) if key in one and one["at"] > since]

    def rounds(self, since: float = 0.0) -> list[Event]:
        """Return the events of the rounds whose weights this worker received."""
        return [event for event in self.events("round", since) if event.get("committed", True)]

    def unsynced_steps(self) -> int:
        """Return the number of local steps since the worker's last exchange."""
        return len(self.events("step", max((event["at"] for event in self.events("round")), default=0.0)))

    @property
    def finished(self) -> bool:
        return bool(self.events("end")) or not self.process.running

    def signal_in_exchange(self, number: signal.Signals) -> None:
        """Make the worker send itself this signal during its next exchange."""
        temporary = self.breaks.with_suffix(".part")
        temporary.write_text(str(int(number)))
        os.replace(temporary, self.breaks)


class Crew(ABC):
    """One system's workers and coordinator. Subclasses are context managers."""

    name: ClassVar[str]
    module: ClassVar[str]
    """The module that each worker process runs."""

    def __init__(self, plan: Plan, options: Mapping[str, Any]) -> None:
        self.plan = plan
        self.options = dict(options)
        """The options that are specific to this system."""
        self.workers: list[Worker] = []

    @property
    @abstractmethod
    def servers(self) -> str: ...

    @property
    @abstractmethod
    def folder(self) -> Path: ...

    @abstractmethod
    def start_process(self, name: str, command: list[str], environment: dict[str, str]) -> Child: ...

    @abstractmethod
    def kill_coordinator(self) -> Callable[[], None]:
        """Kill the process that coordinates the workers, and return a function that restarts it."""

    @abstractmethod
    def steps_lost(self, worker: Worker) -> int:
        """Return the number of the worker's local steps that were lost.

        A step is lost if no round counted it, if a peer's state overwrote it, or if the worker died before sending it.
        """

    def prepare(self, place: int) -> Worker:
        """Start a worker, which waits for `begin`."""
        number = len(self.workers)
        go, breaks = self.folder / f"{number}.go", self.folder / f"{number}.breaks"
        plan = self.plan
        work = {
            "servers": self.servers,
            "model": MODEL,
            "start": str(go.with_suffix(".start")),
            "go": str(go),
            "breaks": str(breaks),
            "place": place,
            "places": plan.workers,
            "rounds": plan.rounds,
            "local_steps": plan.local_steps,
            "pace_s": plan.pace_s,
            "options": self.options,
        }
        command = [str(PYTHON), "-m", self.module, json.dumps(work)]
        process = self.start_process(f"{self.name} worker {number}", command, {"OMP_NUM_THREADS": "1"})
        worker = Worker(process, place, go, breaks)
        self.workers.append(worker)
        return worker

    def await_loaded(self) -> None:
        for worker in self.workers:
            worker.process.await_line(LOADED, START_S)

    def begin(self, *workers: Worker) -> None:
        """Let the workers connect, wait until all are ready, and then start their training."""
        for worker in workers:
            worker.go.with_suffix(".start").touch()
        for worker in workers:
            worker.process.await_line('{"at"', START_S)
        for worker in workers:
            worker.go.touch()
