"""Runs `paramserver demo --rounds`, in which workers join, crash and leave, and a server is killed.

In a round, each worker takes many local steps and then exchanges its update once. At the end, the demo replays the
recorded rounds without servers and compares the weights with those on every server.

Each event waits for the previous one to take effect and for some more rounds, never for a fixed time.
"""

from __future__ import annotations

import json
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

from paramserver.common.checksum import digest
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.demos.rounds_worker import LOCAL_STEPS, MODEL
from paramserver.lab.final import FinalState, Replica, read_final
from paramserver.lab.records import WholeLines
from paramserver.processes.child import Child
from paramserver.processes.errors import DeadlinePassed, ProcessError
from paramserver.processes.patience import Patience

SERVERS = 3
POLL_S = 0.02
ONE_THREAD = dict.fromkeys(("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""The rounding of a matrix product depends on the number of BLAS threads."""


@dataclass(frozen=True, slots=True)
class RoundsOptions:
    """The options of the demo.

    `between` is the number of rounds after each event, and `timeout_s` limits the entire demo. Without `folder`, logs
    and data go to a temporary directory that is removed if the demo passes.
    """

    between: int = 8
    seed: int = 1
    accuracy_min: float = 0.95
    timeout_s: float = 300.0
    folder: Path | None = None
    server_flags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Happening:
    """An event of the demo.

    `what` is "worker_comes", "worker_killed", "worker_leaves" or "server_killed", and `number` identifies the worker or
    server. `round` is the round in progress. `waited_ms` is the longest round after the event minus the median round.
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

    @property
    def passed(self) -> bool:
        return not self.problems


@dataclass(frozen=True, slots=True)
class RoundsProgress:
    round: int
    loss: float
    accuracy: float
    rounds_per_s: float
    workers: tuple[str, ...]
    """The number and state of each worker, such as "2 trains"."""


class Reporter(Protocol):
    """Displays the progress of the demo."""

    def progress(self, progress: RoundsProgress) -> None: ...

    def event(self, text: str) -> None: ...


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
    folder = options.folder or Path(tempfile.mkdtemp(prefix="paramserver-demo-"))
    try:
        reporter.event("starting 3 servers and 2 workers on this machine")
        with Cluster(SERVERS, folder=folder, options=ServerOptions(flags=options.server_flags)) as cluster:
            outcome = _Run(cluster, options, reporter).run()
    except ProcessError as error:
        raise ProcessError(error.cause, error.hint or f"logs are in {folder}") from error
    except KeyboardInterrupt:
        if options.folder is None:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    if options.folder is None and outcome.passed:
        shutil.rmtree(folder, ignore_errors=True)
    return outcome


class _Run:
    def __init__(self, cluster: Cluster, options: RoundsOptions, reporter: Reporter) -> None:
        self._cluster, self._options, self._reporter = cluster, options, reporter
        self._workers: dict[int, _Worker] = {}
        self._ended: dict[int, float] = {}
        """The earliest time at which a worker finished each round, keyed by the resulting version."""
        self._patience = Patience(options.timeout_s)
        self._happened: list[tuple[str, int, int, float]] = []

    def run(self) -> RoundsOutcome:
        for _ in range(2):
            self._start()
        self._until(lambda: all(one.counted for one in self._workers.values()), "the first rounds")
        self._say(f"both workers train and synchronize every {LOCAL_STEPS} steps")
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
        command = self._program("--servers", self._cluster.endpoints)
        process = self._cluster.start_child(f"worker {number}", command, ONE_THREAD)
        worker = self._workers[number] = _Worker(number, process, WholeLines(process.log))
        return worker

    def _program(self, *words: str) -> list[str]:
        return [sys.executable, "-m", "paramserver.lab.demos.rounds_worker", "--seed", str(self._options.seed), *words]

    def _comes(self) -> None:
        worker = self._start()
        self._say(f"starting worker {worker.number}, as if a machine had become available")
        self._until(lambda: worker.counted, f"worker {worker.number} to join")
        self._happens("worker_comes", worker.number)
        self._say(f"worker {worker.number} joined")
        self._some_rounds()

    def _dies(self, number: int) -> None:
        worker = self._workers[number]
        self._happens("worker_killed", number)
        worker.gone = "killed"
        worker.process.kill()
        self._say(f"kill -9 of worker {number}, which is not restarted")
        self._some_rounds()

    def _leaves(self, number: int) -> None:
        worker = self._workers[number]
        self._happens("worker_leaves", number)
        self._leave(worker)
        self._say(f"worker {number} has left, as if its machine were needed elsewhere")
        self._some_rounds()

    def _leave(self, worker: _Worker) -> None:
        worker.gone = "left"
        if code := worker.process.terminate(self._options.timeout_s):
            hint = f"last lines of {worker.process.log}:\n{worker.process.last_words()}"
            raise ProcessError(f"worker {worker.number} exited with code {code}", hint)

    def _loses_a_server(self) -> None:
        leader = self._cluster.leader_of(0)
        self._happens("server_killed", leader)
        self._cluster.kill(leader)
        self._say(f"kill -9 of server {leader}, which coordinates the rounds")
        self._some_rounds()
        self._cluster.start_server(leader, wait=False)
        self._say(f"restarting server {leader}")

    def _happens(self, what: str, number: int) -> None:
        self._happened.append((what, number, self._round, time.monotonic()))

    # --- progress

    @property
    def _round(self) -> int:
        return max(self._ended, default=0)

    def _say(self, text: str) -> None:
        self._reporter.event(f"round {self._round}: {text}")

    def _some_rounds(self) -> None:
        self._look()
        until = self._round + self._options.between
        self._until(lambda: self._round >= until, f"round {until}")

    def _until(self, condition: Callable[[], bool], what: str) -> None:
        while not condition():
            if self._patience.over:
                raise DeadlinePassed(
                    f"timed out after {self._options.timeout_s:g} s waiting for {what}",
                    f"logs are in {self._cluster.folder}",
                )
            self._look()
            time.sleep(POLL_S)

    def _look(self) -> None:
        for worker in self._workers.values():
            for line in worker.lines.read().splitlines():
                if line.startswith(b'{"event": "round"'):
                    worker.last = json.loads(line)
                    worker.counted |= worker.last["counted"]
                    ended_s = self._ended.get(worker.last["round"], worker.last["time"])
                    self._ended[worker.last["round"]] = min(ended_s, worker.last["time"])
            if not worker.gone and not worker.process.running:
                hint = f"last lines of {worker.process.log}:\n{worker.process.last_words()}"
                raise ProcessError(f"worker {worker.number} exited with code {worker.process.code}", hint)
        if not (newest := self._newest):
            return
        times = [at for at in self._ended.values() if at > time.monotonic() - 5.0]
        self._reporter.progress(
            RoundsProgress(
                round=self._round,
                loss=newest["loss"],
                accuracy=newest["accuracy"],
                rounds_per_s=(len(times) - 1) / (max(times) - min(times)) if len(times) > 1 else 0.0,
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
        self._look()
        self._reporter.event(f"all workers left after round {self._round}")
        listed = self._cluster.command("model", "rounds", MODEL, "--json")
        if listed.returncode:
            raise ProcessError("the rounds could not be listed", listed.stderr.strip())
        file = self._cluster.folder / "rounds.json"
        file.write_text(listed.stdout)
        self._reporter.event("replaying the recorded rounds without servers")
        replaying = self._cluster.start_child("replay", self._program("--replay", str(file)), ONE_THREAD)
        if replaying.wait(max(1.0, self._patience.left_s)):
            raise ProcessError("the replay failed", replaying.last_words())
        again = json.loads(replaying.output().splitlines()[-1])
        self._cluster.await_ready(self._cluster.servers)  # The killed server may still be replaying its log.
        on_servers = _digests(read_final(self._cluster, MODEL, self._round))
        accuracy = self._newest["accuracy"]
        problems = [
            f"server {node} has weights {digest}, but the replay gives {again['digest']}"
            for node, digest in on_servers.items()
            if digest != again["digest"]
        ]
        if accuracy < self._options.accuracy_min:
            problems.append(f"accuracy {accuracy:.2%}, expected at least {self._options.accuracy_min:.2%}")
        return RoundsOutcome(
            rounds=self._round,
            accuracy=accuracy,
            happenings=self._happenings(),
            workers=len(self._workers),
            digest=again["digest"],
            same_bits=set(on_servers.values()) == {again["digest"]},
            problems=tuple(problems),
            folder=self._cluster.folder,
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
