"""Runs the NumPy workers (`member.py`) of one model on a local cluster, and reads their events."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import paramserver
from benchmarks.diloco.events import Event, parse_events
from benchmarks.diloco.member import WORKERS
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child

START_S = 120.0
ROUND_S = 600.0
END_S = 1800.0
POLL_S = 0.002


@dataclass(frozen=True, slots=True)
class Worker:
    process: Child

    def events(self, key: str) -> list[Event]:
        return [one for one in parse_events(self.process.output()) if key in one]

    def await_result(self) -> Event:
        """Wait for the worker to exit, and return its final event. Raises RuntimeError if it failed."""
        if self.process.wait(END_S):
            raise RuntimeError(f"{self.process.name} failed:\n{self.process.last_words()}")
        return self.events("end")[0]


class Team:
    """The workers of one model. The constructor waits until all are ready, and `begin()` starts them together.

    `work` holds the fields of `member.Work` that all workers share.
    """

    def __init__(self, cluster: Cluster, name: str, places: Iterable[int] = range(WORKERS), **work: Any) -> None:
        self._cluster, self._name, self._work = cluster, name, work
        self.workers: list[Worker] = []
        self.begin = self.prepare(places)

    def prepare(self, places: Iterable[int], **work: Any) -> Callable[[], None]:
        """Launch more workers and wait until they are ready. Return a function that starts their training."""
        go = self._go(len(self.workers))
        new = []
        for place in places:
            settings = json.dumps({**self._work, **work, "place": place, "go": str(go)})
            command = [sys.executable, "-m", "benchmarks.diloco.member", self._cluster.endpoints, self._name, settings]
            name = f"{self._name} {len(self.workers) + len(new)}"
            new.append(Worker(self._cluster.start_child(name, command, {"OPENBLAS_NUM_THREADS": "1"})))
        self._cluster.wait_for(lambda: all(self._is_ready(one) for one in new), f"workers of {self._name}", START_S)
        self.workers += new
        return go.touch

    @staticmethod
    def _is_ready(worker: Worker) -> bool:
        if worker.process.running or worker.events("ready"):
            return bool(worker.events("ready"))
        raise RuntimeError(f"{worker.process.name} did not start:\n{worker.process.last_words()}")

    def let_contribute(self, round_: int) -> None:
        """Let the initial workers contribute to this round. They wait for this only if `pace_s` is set."""
        self._go(0).with_name(f"{self._go(0).name}.{round_}").touch()

    def _go(self, first: int) -> Path:
        """Return the start file for the batch of workers that begins at index `first`."""
        return self._cluster.folder / f"{self._name}-{first}.go"

    def until(self, key: str, value: int, worker: int = 0) -> None:
        """Wait until the worker prints an event whose `key` is at least `value`."""
        reached = partial(self._reached, self.workers[worker], key, value)
        self._cluster.wait_for(reached, f"{key} {value} of {self._name}", ROUND_S, POLL_S)

    @staticmethod
    def _reached(worker: Worker, key: str, value: int) -> bool:
        if any(event[key] >= value for event in worker.events(key)):
            return True
        if not worker.process.running:
            raise RuntimeError(f"{worker.process.name} exited before {key} {value}:\n{worker.process.last_words()}")
        return False


def rounds_ms(workers: Iterable[Worker]) -> dict[int, float]:
    """Return each round's duration after its last contribution, by the version of the weights that it produced."""
    waits: dict[int, float] = {}
    for one in (event for worker in workers for event in worker.events("round") if event["counted"]):
        waits[one["round"]] = min(one["waited_ms"], waits.get(one["round"], one["waited_ms"]))
    return waits


def worst_ms(workers: Iterable[Worker]) -> float:
    return max(rounds_ms(workers).values(), default=0.0)


def pushed_bytes(cluster: Cluster, name: str) -> int:
    """Return the bytes that all members contributed to the model's rounds."""
    with paramserver.connect(cluster.endpoints) as client:
        return sum(member.size_bytes for round_ in client.rounds(name) for member in round_.members)
