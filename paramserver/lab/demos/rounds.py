"""Runs `paramserver demo --rounds`, in which workers join, crash and leave, and a server is killed.

In a round, each worker takes many local steps and then exchanges its update once. At the end, the demo replays the
recorded rounds without servers and compares the resulting weights with the weights on every server.

After each join, crash or departure, the demo waits until that event has taken effect and a few more rounds are
complete. It never waits for a fixed time.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from paramserver.common.checksum import digest
from paramserver.lab.cluster import Cluster
from paramserver.lab.demos.driver import (
    ONE_THREAD,
    WORKERS,
    Options,
    Progress,
    Reporter,
    Run,
    drive,
    exited,
    new_cluster,
    recent_rate,
)
from paramserver.lab.demos.rounds_worker import LOCAL_STEPS, MODEL
from paramserver.lab.final import FinalState, Replica, read_final
from paramserver.lab.records import WholeLines
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError


@dataclass(frozen=True, kw_only=True)
class RoundsOptions(Options):
    between: int = 8
    """The number of rounds that must complete after each event before the demo continues."""


@dataclass(frozen=True, slots=True)
class Happening:
    """An event of the demo.

    `what` is "worker_comes", "worker_killed", "worker_leaves" or "server_killed", and `number` identifies the worker or
    server. `round` is the round in progress. `waited_ms` is the delay that the event caused: the duration of the
    longest round between this event and the next, minus the median duration of all rounds.
    """

    what: str
    number: int
    round: int
    waited_ms: float


@dataclass(frozen=True, slots=True)
class RoundsOutcome:
    """The result of the demo.

    `digest` identifies the replayed weights, and `same_bits` is true if all servers have exactly these weights.
    `folder` still exists if the demo failed or the user chose the directory.
    """

    rounds: int
    accuracy: float
    happenings: tuple[Happening, ...]
    workers: int
    digest: str
    same_bits: bool
    problems: tuple[str, ...]
    folder: Path


@dataclass(slots=True)
class _Worker:
    number: int
    process: Child
    lines: WholeLines
    last: Mapping[str, Any] = field(default_factory=dict)
    """The worker's latest "round" event."""
    gone: str = ""
    counted: bool = False
    """Whether any round has included this worker's contribution."""


def run_rounds_demo(options: RoundsOptions, reporter: Reporter) -> RoundsOutcome:
    """Run the demo. Raises ProcessError if a process fails or times out."""

    def scenario(folder: Path) -> RoundsOutcome:
        with new_cluster(options, folder, reporter) as cluster:
            return _Run(cluster, options, reporter).run()

    return drive(options, scenario)


class _Run(Run):
    unit = "round"

    def __init__(self, cluster: Cluster, options: RoundsOptions, reporter: Reporter) -> None:
        super().__init__(cluster, options, reporter)
        self._options = options
        self._workers: dict[int, _Worker] = {}
        self._ended: dict[int, float] = {}
        """The earliest time at which a worker finished each round, keyed by the resulting version."""
        self._happened: list[tuple[str, int, int, float]] = []

    def run(self) -> RoundsOutcome:
        for _ in range(WORKERS):
            self._start()
        self.until(lambda: all(one.counted for one in self._workers.values()), "the first rounds")
        self.say(f"both workers train and synchronize every {LOCAL_STEPS} steps")
        self._some_rounds()
        self._comes()
        self._loses_a_server()
        self._dies(1)
        self._comes()
        self._leaves(2)
        return self._judged()

    # --- events

    def _start(self) -> _Worker:
        number = len(self._workers) + 1
        command = self._program("--servers", self.cluster.endpoints)
        process = self.cluster.start_child(f"worker {number}", command, ONE_THREAD)
        worker = self._workers[number] = _Worker(number, process, WholeLines(process.log))
        return worker

    def _program(self, *words: str) -> list[str]:
        return [sys.executable, "-m", "paramserver.lab.demos.rounds_worker", "--seed", str(self._options.seed), *words]

    def _comes(self) -> None:
        worker = self._start()
        self.say(f"starting worker {worker.number}, as if a machine had become available")
        self.until(lambda: worker.counted, f"worker {worker.number} to join")
        self._happens("worker_comes", worker.number)
        self.say(f"worker {worker.number} joined")
        self._some_rounds()

    def _dies(self, number: int) -> None:
        worker = self._workers[number]
        self._happens("worker_killed", number)
        worker.gone = "killed"
        worker.process.kill()
        self.say(f"kill -9 of worker {number}, which is not restarted")
        self._some_rounds()

    def _leaves(self, number: int) -> None:
        worker = self._workers[number]
        self._happens("worker_leaves", number)
        self._leave(worker)
        self.say(f"worker {number} has left, as if its machine were needed elsewhere")
        self._some_rounds()

    def _leave(self, worker: _Worker) -> None:
        worker.gone = "left"
        if worker.process.terminate(self._options.timeout_s):
            raise exited(worker.process)

    def _loses_a_server(self) -> None:
        leader = self.cluster.leader_of(0)
        self._happens("server_killed", leader)
        self.cluster.kill(leader)
        self.say(f"kill -9 of server {leader}, which coordinates the rounds")
        self._some_rounds()
        self.cluster.start_server(leader, wait=False)
        self.say(f"restarting server {leader}")

    def _happens(self, what: str, number: int) -> None:
        self._happened.append((what, number, self.step, time.monotonic()))

    # --- progress

    @property
    def step(self) -> int:
        return max(self._ended, default=0)

    def _some_rounds(self) -> None:
        self.poll_workers()
        until = self.step + self._options.between
        self.until(lambda: self.step >= until, f"round {until}")

    def poll_workers(self) -> None:
        for worker in self._workers.values():
            for line in worker.lines.read().splitlines():
                if line.startswith(b'{"event": "round"'):
                    worker.last = json.loads(line)
                    worker.counted |= worker.last["counted"]
                    ended_s = self._ended.get(worker.last["round"], worker.last["time"])
                    self._ended[worker.last["round"]] = min(ended_s, worker.last["time"])
            if not worker.gone and not worker.process.running:
                raise exited(worker.process)
        if not (newest := self._newest):
            return
        self.reporter.progress(
            Progress(
                title="training",
                step=self.step,
                steps=0,
                loss=newest["loss"],
                accuracy=newest["accuracy"],
                steps_per_s=recent_rate(list(self._ended.values())),
                unit=self.unit,
                workers=tuple(
                    f"{one.number} {one.gone or ('trains' if one.last else 'starts')}" for one in self._workers.values()
                ),
            )
        )

    @property
    def _newest(self) -> Mapping[str, Any]:
        """The most recent "round" event of any worker."""
        said = (one.last for one in self._workers.values() if one.last)
        return max(said, key=lambda one: one["round"], default={})

    # --- verdict

    def _judged(self) -> RoundsOutcome:
        for worker in self._workers.values():
            if not worker.gone:
                self._leave(worker)
        self.poll_workers()
        self.reporter.event(f"all workers left after round {self.step}")
        listed = self.cluster.command("model", "rounds", MODEL, "--json")
        if listed.returncode:
            raise ProcessError("the rounds could not be listed", listed.stderr.strip())
        file = self.cluster.folder / "rounds.json"
        file.write_text(listed.stdout)
        self.reporter.event("replaying the recorded rounds without servers")
        replaying = self.cluster.start_child("replay", self._program("--replay", str(file)), ONE_THREAD)
        if replaying.wait(max(1.0, self.patience.left_s)):
            raise ProcessError("the replay failed", replaying.last_words())
        again = json.loads(replaying.output().splitlines()[-1])
        self.cluster.await_ready(self.cluster.servers)  # The killed server may still be replaying its log.
        on_servers = _digests(read_final(self.cluster, MODEL, self.step))
        accuracy = self._newest["accuracy"]
        problems = [
            f"server {node} has weights {digest}, but the replay gives {again['digest']}"
            for node, digest in on_servers.items()
            if digest != again["digest"]
        ]
        if accuracy < self._options.accuracy_min:
            problems.append(f"accuracy {accuracy:.2%}, expected at least {self._options.accuracy_min:.2%}")
        return RoundsOutcome(
            rounds=self.step,
            accuracy=accuracy,
            happenings=self._happenings(),
            workers=len(self._workers),
            digest=again["digest"],
            same_bits=set(on_servers.values()) == {again["digest"]},
            problems=tuple(problems),
            folder=self.cluster.folder,
        )

    def _happenings(self) -> tuple[Happening, ...]:
        times = sorted(self._ended.values())
        took = [(ended_s, ended_s - begun_s) for begun_s, ended_s in pairwise(times)]
        usual_s = statistics.median(length for _, length in took)
        found = []
        for (what, number, round_, at_s), later in zip(self._happened, [*self._happened[1:], None], strict=True):
            until_s = later[3] if later is not None else times[-1]
            longest_s = max((length for ended_s, length in took if at_s < ended_s <= until_s), default=usual_s)
            found.append(Happening(what, number, round_, max(0.0, longest_s - usual_s) * 1000))
        return tuple(found)


def _digests(final: FinalState) -> dict[int, str]:
    """Return the digest of all weights on each server."""
    blocks = [final.blocks[key] for key in sorted(final.blocks, key=lambda key: key.block)]
    nodes = sorted({node for copies in blocks for node in copies})
    missing = Replica(0, "", b"")
    return {node: digest([copies.get(node, missing).weights for copies in blocks]).hex() for node in nodes}
