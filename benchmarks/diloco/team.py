"""Workers of one model as processes of a lab's cluster, and what they tell.

Invariant: they are told to begin together, when all are ready. Must not know: what is measured.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import paramserver
from benchmarks.diloco.events import Event, told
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

    def told(self, key: str) -> list[Event]:
        return [one for one in told(self.process.output()) if key in one]

    def ended(self) -> Event:
        """Its last word. Raises RuntimeError if it failed."""
        if self.process.wait(END_S):
            raise RuntimeError(f"{self.process.name} failed:\n{self.process.last_words()}")
        return self.told("end")[0]


class Team:
    """Ready when it is made. `work`: the fields of `member.Work`, the same for all."""

    def __init__(self, cluster: Cluster, name: str, places: Iterable[int] = range(WORKERS), **work: Any) -> None:
        self._cluster, self._name, self._work = cluster, name, work
        self.workers: list[Worker] = []
        self.begin = self.prepare(places)

    def prepare(self, places: Iterable[int], **work: Any) -> Callable[[], None]:
        """Start some more. Back when they are ready; what is returned lets them begin."""
        go = self._go(len(self.workers))
        new = []
        for place in places:
            given = json.dumps({**self._work, **work, "place": place, "go": str(go)})
            line = [sys.executable, "-m", "benchmarks.diloco.member", self._cluster.endpoints, self._name, given]
            name = f"{self._name} {len(self.workers) + len(new)}"
            new.append(Worker(self._cluster.start_child(name, line, {"OPENBLAS_NUM_THREADS": "1"})))
        self._cluster.wait_for(lambda: all(self._is_ready(one) for one in new), f"workers of {self._name}", START_S)
        self.workers += new
        return go.touch

    @staticmethod
    def _is_ready(worker: Worker) -> bool:
        if worker.process.running or worker.told("ready"):
            return bool(worker.told("ready"))
        raise RuntimeError(f"{worker.process.name} did not start:\n{worker.process.last_words()}")

    def let_contribute(self, round_: int) -> None:
        """Those that began first, where `pace_s` has them wait for it."""
        self._go(0).with_name(f"{self._go(0).name}.{round_}").touch()

    def _go(self, first: int) -> Path:
        """For the workers from that number on, which begin together."""
        return self._cluster.folder / f"{self._name}-{first}.go"

    def until(self, key: str, value: int, worker: int = 0) -> None:
        """Until that worker has told so much."""
        found = partial(self._reached, self.workers[worker], key, value)
        self._cluster.wait_for(found, f"{key} {value} of {self._name}", ROUND_S, POLL_S)

    @staticmethod
    def _reached(worker: Worker, key: str, value: int) -> bool:
        if any(one[key] >= value for one in worker.told(key)):
            return True
        if not worker.process.running:
            raise RuntimeError(f"{worker.process.name} ended before {key} {value}:\n{worker.process.last_words()}")
        return False


def rounds_ms(workers: Iterable[Worker]) -> dict[int, float]:
    """How long each round took after the last of its members had contributed, by the number of its weights."""
    waits: dict[int, float] = {}
    for one in (one for worker in workers for one in worker.told("round") if one["counted"]):
        waits[one["round"]] = min(one["waited_ms"], waits.get(one["round"], one["waited_ms"]))
    return waits


def worst_ms(workers: Iterable[Worker]) -> float:
    return max(rounds_ms(workers).values(), default=0.0)


def pushed_bytes(cluster: Cluster, name: str) -> int:
    """In the rounds of that model, by all members."""
    with paramserver.connect(cluster.endpoints) as client:
        return sum(member.size_bytes for one in client.rounds(name) for member in one.members)
