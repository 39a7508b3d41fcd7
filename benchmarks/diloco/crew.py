"""Training processes of one system's DiLoCo, which `drills` starts, breaks and counts.

Owns what both systems have in common: workers, files that tell them to begin and to break. Must not know: which system
it is, what is broken.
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
from benchmarks.diloco.events import LOADED, Event, told
from paramserver.processes.child import Child

MODEL = "run"
START_S = 240.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    workers: int
    rounds: int
    local_steps: int = 50
    pace_s: float


@dataclass(frozen=True, slots=True)
class Worker:
    process: Child
    place: int
    go: Path
    breaks: Path

    def told(self, key: str, since: float = 0.0) -> list[Event]:
        return [one for one in told(self.process.output()) if key in one and one["at"] > since]

    def rounds(self, since: float = 0.0) -> list[Event]:
        """Those that this worker got the weights of."""
        return [one for one in self.told("round", since) if one.get("committed", True)]

    def steps_in_hand(self) -> int:
        """Since its last exchange."""
        return len(self.told("step", max((one["at"] for one in self.told("round")), default=0.0)))

    @property
    def over(self) -> bool:
        return bool(self.told("end")) or not self.process.running

    def break_in_exchange(self, number: signal.Signals) -> None:
        """It sends itself this signal in its next exchange."""
        part = self.breaks.with_suffix(".part")
        part.write_text(str(int(number)))
        os.replace(part, self.breaks)


class Crew(ABC):
    """A context manager."""

    name: ClassVar[str]
    module: ClassVar[str]
    """Of a worker's process."""

    def __init__(self, plan: Plan, options: Mapping[str, Any]) -> None:
        self.plan = plan
        self.options = dict(options)
        """Of the system's own."""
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
        """Kill the process that the workers meet at. Returns what starts it again."""

    @abstractmethod
    def steps_lost(self, worker: Worker) -> int:
        """Local steps that no round counted, or that a peer's state replaced; those in the hand of a dead one too."""

    def prepare(self, place: int) -> Worker:
        """Start a worker, which waits for `begin`."""
        number = len(self.workers)
        go, breaks = self.folder / f"{number}.go", self.folder / f"{number}.breaks"
        plan = self.plan
        given = {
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
        command = [str(PYTHON), "-m", self.module, json.dumps(given)]
        process = self.start_process(f"{self.name} worker {number}", command, {"OMP_NUM_THREADS": "1"})
        worker = Worker(process, place, go, breaks)
        self.workers.append(worker)
        return worker

    def await_loaded(self) -> None:
        for worker in self.workers:
            worker.process.await_line(LOADED, START_S)

    def begin(self, *workers: Worker) -> None:
        """When all of them are ready."""
        for worker in workers:
            worker.go.with_suffix(".start").touch()
        for worker in workers:
            worker.process.await_line('{"at"', START_S)
        for worker in workers:
            worker.go.touch()
