"""Runs `paramserver demo --tables`, which trains a click-prediction model with an embedding table twice.

In the first run, a server and a worker are killed. The second run has no faults. Every replica must end with the same
digests in both runs.

On a fast machine, training could end before a kill happens. To prevent that, the demo writes a step limit to a *gate*
file. The workers wait at that limit until the demo raises it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from paramserver.admin import status
from paramserver.lab.cluster import Cluster
from paramserver.lab.demos.driver import (
    ONE_THREAD,
    SERVERS,
    Options,
    Progress,
    Reporter,
    Run,
    drive,
    exited,
    new_cluster,
    recent_rate,
)
from paramserver.lab.demos.tables_worker import RANKS
from paramserver.lab.final import find_model
from paramserver.lab.records import WholeLines
from paramserver.processes.child import Child
from paramserver.wire.table_usage import TableUsage, totals

ACCURACY_MIN = 0.75

Digests = Mapping[tuple[int, int], str]
"""The digest for each (block, node). The rows of the table that one Raft group stores count as one block."""


@dataclass(frozen=True, kw_only=True)
class TablesOptions(Options):
    steps: int = 600
    accuracy_min: float = ACCURACY_MIN


@dataclass(frozen=True, slots=True)
class Kill:
    """A kill of a "server" or a "worker". `stall_ms` is the longest time between two steps, from this kill until the
    next kill or the end of the run.
    """

    what: str
    number: int
    step: int
    stall_ms: float


@dataclass(frozen=True, slots=True)
class Trained:
    """The result of one run. `ends` holds the final event of each worker."""

    ends: tuple[Mapping[str, Any], ...]
    digests: Digests
    table: TableUsage
    kills: tuple[Kill, ...]


@dataclass(frozen=True, slots=True)
class TablesOutcome:
    """The result of the demo. `baseline` is the accuracy of always predicting the more frequent outcome."""

    steps: int
    accuracy: float
    baseline: float
    table: TableUsage
    kills: tuple[Kill, ...]
    digest: str
    bit_identical: bool
    problems: tuple[str, ...]
    folder: Path


def run_tables_demo(options: TablesOptions, reporter: Reporter) -> TablesOutcome:
    """Run the demo. Raises ProcessError if a process fails or times out."""

    def scenario(folder: Path) -> TablesOutcome:
        with new_cluster(options, folder, reporter) as cluster:
            reporter.event("run 1 of 2: train a click model, and kill a server and a worker")
            disturbed = _Run(cluster, options, reporter, 1).train(kills=True)
            reporter.event("run 2 of 2: repeat the training without failures")
            calm = _Run(cluster, options, reporter, 2).train(kills=False)
        return judged(disturbed, calm, options, folder)

    return drive(options, scenario)


def judged(disturbed: Trained, calm: Trained, options: TablesOptions, folder: Path) -> TablesOutcome:
    end, problems = disturbed.ends[0], []
    for block in sorted({block for block, _ in (*disturbed.digests, *calm.digests)}):
        found = {run.digests.get((block, node)) for run in (disturbed, calm) for node in range(1, SERVERS + 1)}
        if len(found) > 1 or not all(found):
            problems.append(f"block {block} differs between the runs or the servers")
    if len({one["digest"] for one in (*disturbed.ends, *calm.ends)}) > 1:
        problems.append("the workers read different weights or rows at the end")
    identical = not problems
    if end["accuracy"] < options.accuracy_min:
        problems.append(f"accuracy {end['accuracy']:.2%}, expected at least {options.accuracy_min:.2%}")
    return TablesOutcome(
        steps=options.steps,
        accuracy=end["accuracy"],
        baseline=end["baseline"],
        table=disturbed.table,
        kills=disturbed.kills,
        digest=end["digest"],
        bit_identical=identical,
        problems=tuple(problems),
        folder=folder,
    )


class _Run(Run):
    def __init__(self, cluster: Cluster, options: TablesOptions, reporter: Reporter, number: int) -> None:
        super().__init__(cluster, options, reporter)
        self._options = options
        self._title, self._name = f"run {number} of 2", f"clicks-{number}"
        self._gate = cluster.folder / f"{self._name}.gate"
        self._workers: dict[int, tuple[Child, WholeLines]] = {}
        self._ends: dict[int, Mapping[str, Any]] = {}
        self._times: list[float] = []
        """The times at which rank 0, which is never killed, completed each step."""

    def train(self, *, kills: bool) -> Trained:
        cluster, steps, killed = self.cluster, self._options.steps, []
        self._allow(0)
        for rank in range(RANKS):
            self._start(rank)
        if kills:
            self._reach(steps // 4, limit=steps // 2)
            node = cluster.leader_of(1)
            cluster.kill(node)
            killed.append(("server", node, self.step))
            self.say(f"kill -9 of server {node}, which leads a part of the table")
            self._reach(steps // 2 + 1, limit=steps - 1)
            cluster.start_server(node, wait=False)
            self.say(f"restarting server {node}")
            self._reach(3 * steps // 4, limit=steps - 1)
            self._workers[1][0].kill()
            killed.append(("worker", 1, self.step))
            self.say("kill -9 of worker 1, which is restarted")
            self._start(1)
        self._allow(steps)
        self.until(lambda: len(self._ends) == RANKS, "the workers to finish")
        digests, table = cluster.wait_for(self._settled, "all replicas to apply the last step", self._options.timeout_s)
        self.say(f"done with {table.rows:,} rows, digest {self._ends[0]['digest']}")
        stops = [*(step for _, _, step in killed), steps][1:]
        found = (Kill(*one, self._stall_ms(one[2], stop)) for one, stop in zip(killed, stops, strict=True))
        return Trained(tuple(self._ends.values()), digests, table, tuple(found))

    def _start(self, rank: int) -> None:
        given = {
            "servers": self.cluster.endpoints,
            "name": self._name,
            "rank": rank,
            "seed": self._options.seed,
            "steps": self._options.steps,
            "session": self.cluster.folder / f"{self._name}-{rank}.session",
            "gate": self._gate,
        }
        command = [
            sys.executable,
            "-m",
            "paramserver.lab.demos.tables_worker",
            *(f"--{k}={v}" for k, v in given.items()),
        ]
        child = self.cluster.start_child(f"{self._name} worker {rank}", command, ONE_THREAD)
        self._workers[rank] = child, WholeLines(child.log)

    def _allow(self, steps: int) -> None:
        new = self._gate.with_suffix(".new")
        new.write_text(str(steps))
        new.rename(self._gate)

    def _reach(self, step: int, *, limit: int) -> None:
        self._allow(limit)
        self.until(lambda: self.step >= step, f"step {step}")

    @property
    def step(self) -> int:
        return len(self._times)

    def poll_workers(self) -> None:
        for rank in self._workers:
            self._read(rank)

    def _read(self, rank: int) -> None:
        (child, lines), times, loss = self._workers[rank], self._times, None
        running = child.running
        for line in (json.loads(one) for one in lines.read().splitlines() if one.startswith(b'{"event"')):
            if line["event"] == "end":
                self._ends[rank] = line
            elif rank == 0:
                times.append(line["time"])
                loss = line["loss"]
        if not running and rank not in self._ends:
            raise exited(child)
        if loss is not None:
            rate = recent_rate(times[-50:])
            self.reporter.progress(Progress(self._title, self.step, self._options.steps, loss, steps_per_s=rate))

    def _stall_ms(self, start: int, stop: int) -> float:
        return 1000 * max((after - before for before, after in pairwise(self._times[start - 1 : stop])), default=0.0)

    def _settled(self) -> tuple[Digests, TableUsage] | None:
        answers = self.cluster.statuses(blocks=True)
        if len(nodes := status.reached(answers)) < SERVERS:
            return None
        model = find_model(answers, self._name).model
        states = status.block_states(answers, model)
        copies = {(block, node): one for (_, block), nodes in states.items() for node, one in nodes.items()}
        if len(copies) < SERVERS * len(states) or {one.version for one in copies.values()} != {self._options.steps}:
            return None
        table = next(one for one in totals(group for node in nodes for group in node.groups) if one.model == model)
        return {key: one.digest for key, one in copies.items()}, table
