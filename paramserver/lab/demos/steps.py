"""Runs `paramserver demo`, which kills a leader and a worker during training on handwritten digits.

The demo then trains again without faults and checks that the weights are bit-identical. Each fault is injected at a
given step, never at a fixed time. The verdict depends only on the servers' state and the workers' records.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from paramserver.admin import status
from paramserver.lab import records
from paramserver.lab.cluster import CATALOGUE_GROUP, Cluster, WorkerOptions, WorkerProcess
from paramserver.lab.demos.checks import KILL_LEADER, KILL_WORKER, Fault, Requirements, RunResult, Verdict, judge
from paramserver.lab.demos.driver import (
    SERVERS,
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
from paramserver.lab.final import find_model, read_final
from paramserver.lab.records import Step, Tail, Wait
from paramserver.processes.errors import ProcessError

LEADERS_EVERY_S = 0.5
MODEL_NAME = "digits"
FAULTED, REFERENCE, ONLY = "run 1 of 2", "run 2 of 2", "training"
"""The names of the runs on the screen."""
PURPOSES = {
    ONLY: "train on digits asynchronously, and kill a server and a worker",
    FAULTED: "train on digits, and kill a server and a worker",
    REFERENCE: "repeat the training without failures",
}


@dataclass(frozen=True, kw_only=True)
class DemoOptions(Options):
    """The options of the demo.

    Attributes:
        margin: The number of steps required before and after each fault.
        model: The network, as in `paramserver worker --model`.
        device: Where the workers compute gradients, as in `paramserver worker --device`.
        codec: The encoding of gradients, of returned weights and of the sums in the log.
    """

    steps: int = 600
    margin: int = 100
    model: str = "mlp"
    device: str = "numpy"
    codec: str = "fp32"
    mode: str = "bsp"
    staleness: int = 3
    worker_flags: tuple[str, ...] = ()

    def validate(self) -> list[str]:
        problems = []
        if self.margin < 1:
            problems.append(f"--margin {self.margin}: expected at least 1")
        if self.steps < 5 * self.margin:
            problems.append(f"--steps {self.steps}: expected at least {5 * self.margin}, to leave {self.margin} "
            "steps before and after each of the two failures")  # fmt: skip
        if not 0 <= self.accuracy_min <= 1:
            problems.append(f"--accuracy-min {self.accuracy_min}: expected a number from 0 to 1")
        return problems

    @property
    def flags_of_workers(self) -> tuple[str, ...]:
        codecs = tuple(f"{flag}={self.codec}" for flag in ("--codec", "--weights-codec", "--log-codec"))
        mode = (f"--mode={self.mode}",) * self.asynchronous + (f"--staleness={self.staleness}",) * (self.mode == "ssp")
        return (f"--model={self.model}", *mode, *codecs, *self.worker_flags)

    @property
    def asynchronous(self) -> bool:
        return self.mode != "bsp"

    @property
    def plan(self) -> KillSchedule:
        """The schedule of the kills, which leaves at least a fifth of the run before and after each."""
        fifth = self.steps // 5
        return KillSchedule(kill_leader=fifth + 2, restart_server=2 * fifth, kill_worker=3 * fifth + 2)


@dataclass(frozen=True, slots=True)
class KillSchedule:
    """The number of steps that the slowest worker must have completed before each action."""

    kill_leader: int
    restart_server: int
    kill_worker: int


@dataclass(frozen=True, slots=True)
class DemoOutcome:
    """The results of both runs, and the verdict.

    `folder` still exists if the demo failed or the user chose the directory. Asynchronous training has no `reference`
    run, because its results depend on timing.
    """

    verdict: Verdict
    faulted: RunResult
    reference: RunResult | None
    folder: Path

    @property
    def problems(self) -> tuple[str, ...]:
        return self.verdict.problems


def run_demo(options: DemoOptions, reporter: Reporter) -> DemoOutcome:
    """Train with faults and then without, and compare the results."""

    def scenario(folder: Path) -> DemoOutcome:
        faulted = train(options, options.plan, folder / "faulted", ONLY if options.asynchronous else FAULTED, reporter)
        reference = None if options.asynchronous else train(options, None, folder / "reference", REFERENCE, reporter)
        return conclude(options, faulted, reference, folder)

    return drive(options, scenario)


def conclude(
    options: DemoOptions,
    faulted: RunResult,
    reference: RunResult | None,
    folder: Path,
    tamper: Callable[[RunResult], RunResult] | None = None,
) -> DemoOutcome:
    """Compare the results of the two runs, and return the outcome.

    `tamper` may modify the first result before the comparison. A test uses it to show that one wrong bit is detected.
    """
    if tamper is not None:
        faulted = tamper(faulted)
    requirements = Requirements(
        steps=options.steps,
        margin=options.margin,
        accuracy_min=options.accuracy_min,
        replicas=SERVERS,
        mode=options.mode,
    )
    return DemoOutcome(judge(faulted, reference, requirements), faulted, reference, folder)


def train(options: DemoOptions, plan: KillSchedule | None, folder: Path, run: str, reporter: Reporter) -> RunResult:
    """Train once with three servers and two workers, and inject the faults of `plan`, if any."""
    reporter.event(f"{run}: {PURPOSES[run]}")
    reporter.progress(Progress(run, 0, options.steps))
    with new_cluster(options, folder, reporter) as cluster:
        reporter.event(f"servers are ready: {cluster.endpoints}")
        watch = _Watch(cluster, options, run, reporter)
        watch.start_workers()
        faults = _inject(watch, plan) if plan is not None else ()
        watch.until_ended()
        cluster.await_ready(cluster.servers)  # The killed server may still be replaying its log.
        final = read_final(cluster, MODEL_NAME, options.steps * (WORKERS if options.asynchronous else 1))
        some = tuple(records.read(worker.record, rank) for rank, worker in sorted(cluster.workers.items()))
        digests = ", ".join(sorted({record.end.digest for record in some if record.end is not None})) or "none"
        # Asynchronous workers finish at different versions, so their digests are not comparable.
        reporter.event(f"{run}: done" if options.asynchronous else f"{run}: done, digest of all weights {digests}")
        return RunResult(some, final, faults)


def _inject(watch: _Watch, plan: KillSchedule) -> tuple[Fault, ...]:
    cluster = watch.cluster
    watch.until_step(plan.kill_leader)
    group, leader = watch.data_leader()
    watch.say(f"kill -9 of server {leader}, a leader that is handling updates")
    killed_s = cluster.kill(leader)
    watch.until_new_leader(group, leader)
    # On a busy machine, training may have reached the planned restart step before the kill. Some steps must complete
    # while the server is down, so always wait for at least two more.
    watch.until_step(max(plan.restart_server, watch.steps_now() + 2))
    watch.say(f"restarting server {leader}")
    restarted_s = time.monotonic()
    cluster.start_server(leader, wait=False)

    watch.until_step(plan.kill_worker)
    rank = watch.worker_to_kill()
    watch.say(f"kill -9 of worker {rank}; restarting it with the same command")
    worker_killed_s, worker_restarted_s = watch.restart_worker(rank)
    return (
        Fault(KILL_LEADER, leader, group, killed_s, restarted_s, until_s=restarted_s),
        Fault(KILL_WORKER, rank, None, worker_killed_s, worker_restarted_s),
    )


@dataclass(slots=True)
class _Rank:
    process: WorkerProcess
    tail: Tail
    step: int = -1
    loss: float | None = None
    accuracy: float | None = None
    times: list[float] = field(default_factory=list)
    restarting: bool = False
    """Whether the worker was restarted and has not completed a step since."""


class _Watch(Run):
    """Follows the workers' records and the leaders during a run, and passes them to the reporter."""

    def __init__(self, cluster: Cluster, options: DemoOptions, run: str, reporter: Reporter) -> None:
        super().__init__(cluster, options, reporter)
        self._options = options
        self._run = run
        self._ranks: dict[int, _Rank] = {}
        self._leading: frozenset[int] = frozenset()
        self._leaders_asked_s = 0.0
        self._waiting = ""
        """The reason why a worker is waiting, or "" if none is."""
        self._running = True

    def start_workers(self) -> None:
        for rank in range(WORKERS):
            process = self.cluster.start_worker(
                WorkerOptions(
                    rank=rank,
                    ranks=WORKERS,
                    steps=self._options.steps,
                    model_name=MODEL_NAME,
                    seed=self._options.seed,
                    device=self._options.device,
                    flags=self._options.flags_of_workers,
                )
            )
            self._ranks[rank] = _Rank(process, Tail(process.record))

    def worker_to_kill(self) -> int:
        """Return the rank to kill. In asynchronous training, choose the slowest worker, because the other one may
        already have finished.
        """
        return min(self._ranks, key=lambda rank: self._ranks[rank].step) if self._options.asynchronous else WORKERS - 1

    def restart_worker(self, number: int) -> tuple[float, float]:
        """Kill and restart a worker, and return the times of both actions."""
        rank = self._ranks[number]
        killed_s = rank.process.kill()
        self._read(number, rank)  # Read the events that it wrote before the kill.
        rank.restarting = True
        restarted_s = time.monotonic()
        rank.process.start()
        return killed_s, restarted_s

    @property
    def step(self) -> int:
        """The number of steps that the slowest worker has completed."""
        return min(rank.step + 1 for rank in self._ranks.values())

    def steps_now(self) -> int:
        self.poll_workers()
        return self.step

    def until_step(self, step: int) -> None:
        self.until(lambda: self.step >= step or not self._running, f"step {step}")
        if self.step < step:
            raise ProcessError(
                f"training ended at step {self.step}, before step {step}",
                "use a directory without data from an earlier run",
            )

    def until_ended(self) -> None:
        self.until(lambda: not self._running, "the workers to finish")
        self.cluster.await_workers(1.0)

    def data_leader(self) -> tuple[int, int]:
        """Return the first group that stores blocks of the model, and its leader."""
        model = find_model(self.cluster.statuses(timeout_s=self._options.timeout_s), MODEL_NAME)
        group = min(shard.group for shard in model.shards if shard.group != CATALOGUE_GROUP and shard.blocks)
        return group, self.cluster.leader_of(group)

    def until_new_leader(self, group: int, old: int) -> None:
        killed_s = time.monotonic()

        def replaced() -> bool:
            leader = status.leader_of(self.cluster.statuses(), group)
            if leader is None or leader.node == old:
                return False
            self.say(f"server {leader.node} took over (seen after {(time.monotonic() - killed_s) * 1000:.0f} ms)")
            return True

        self.until(replaced, "a new leader")

    # --- polling

    def poll_workers(self) -> None:
        # Check whether the workers are running before reading their records. If the records were read first, a worker
        # could write its last events and exit before the check, and those events would be missed.
        self._running = any(rank.process.running for rank in self._ranks.values())
        for number, rank in self._ranks.items():
            self._read(number, rank)
            if rank.process.code not in (None, 0):
                raise exited(rank.process)
        now = time.monotonic()
        if now - self._leaders_asked_s > LEADERS_EVERY_S:
            self._leaders_asked_s = now
            leaders = status.leaders(self.cluster.statuses(timeout_s=LEADERS_EVERY_S))
            self._leading = frozenset(node for group, node in leaders.items() if group != CATALOGUE_GROUP)
        self.reporter.progress(self._progress())

    def _read(self, number: int, rank: _Rank) -> None:
        for event in rank.tail.read():
            if isinstance(event, Step):
                rank.step = max(rank.step, event.step)
                rank.loss = event.loss if event.loss is not None else rank.loss
                rank.accuracy = event.accuracy if event.accuracy is not None else rank.accuracy
                rank.times = [*rank.times[-50:], event.time_s]
                rank.restarting = False
                self._waiting = ""
            elif isinstance(event, Wait):
                why = self._why(number)
                if why != self._waiting:
                    self._waiting = why
                    self.say(f"worker {number} waits for {why}")

    def _why(self, waiting: int) -> str:
        """Return why a worker is waiting. The worker itself only knows which blocks are missing."""
        for number, rank in self._ranks.items():
            if number != waiting and self._options.mode != "asp" and (rank.restarting or rank.step < 0):
                return f"worker {number}, which is starting"
        return "a new leader" if self._down() else "a response"

    def _down(self) -> tuple[int, ...]:
        return tuple(node for node, server in self.cluster.servers.items() if not server.running)

    def _progress(self) -> Progress:
        slowest = min(self._ranks.values(), key=lambda rank: rank.step)
        roles = dict.fromkeys(self._leading, "leader") | dict.fromkeys(self._down(), "down")
        return Progress(
            title=self._run,
            step=self.step,
            steps=self._options.steps,
            loss=self._ranks[0].loss,
            accuracy=self._ranks[0].accuracy,
            steps_per_s=recent_rate(slowest.times),
            servers=tuple(f"{node} {roles.get(node, 'follower')}" for node in self.cluster.addresses),
            notes=(f"waiting for {self._waiting}",) if self._waiting else (),
        )
