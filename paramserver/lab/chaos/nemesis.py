"""Runs one stage of a chaos plan: starts a cluster and its workloads, then injects the faults one at a time.

As in Jepsen, the component that injects faults is called the nemesis. Before each fault, it waits for the workers to
complete some training steps. Some faults must not stop training. The nemesis keeps such a fault active until the
workers have completed more steps. The next fault starts only when the cluster is healthy and training has resumed.
Every failure is recorded, and a hang or a failed recovery ends the stage.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from paramserver.admin import status
from paramserver.common.listing import counted
from paramserver.common.rehearsal import Stretch
from paramserver.lab.chaos.growth import Sampler
from paramserver.lab.chaos.impact import DURING_STEPS_MIN, InjectedFault
from paramserver.lab.chaos.kinds import During, Need
from paramserver.lab.chaos.load import COUNTING, DIGITS, Load
from paramserver.lab.chaos.observed import SCRIPT, SLOW, Observed, Worker
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.replicas import Replicas
from paramserver.lab.chaos.replication import Position, Replication
from paramserver.lab.chaos.result import Growth
from paramserver.lab.chaos.scene import Scene
from paramserver.lab.chaos.schedule import Planned, StagePlan
from paramserver.lab.chaos.script_load import FailedAfterRestart, ScriptEnded, ScriptError, ScriptLoad
from paramserver.lab.cluster import READY_TIMEOUT_S, Cluster, ServerOptions
from paramserver.lab.hosts import Hosts
from paramserver.lab.scripts.script import Recording, Script, hang
from paramserver.processes.errors import ProcessError
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN

SERVER_FLAGS = ("--snapshot-log-bytes-min", str(1 << 20), "--segment-bytes", str(8 << 20))
"""Small limits make servers write snapshots and new log segments every few seconds, so faults hit these operations."""
FIRST_STEPS_S = 60.0
SETTLE_S = 30.0
Tell = Callable[[str], None]


@dataclass(slots=True)
class StageRun:
    """The outcome of a stage. `failed` lists the errors that occurred during the stage, and `final` lists the problems
    that its last check found.
    """

    plan: StagePlan
    begun_s: float
    folder: Path
    ended_s: float = 0.0
    nodes: int = 0
    injected: list[InjectedFault] = field(default_factory=list)
    seen: Observed = field(default_factory=Observed)
    final: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    growth: tuple[Growth, ...] = ()
    recording: Recording = field(init=False)
    script_ended: bool = False
    script_finished: bool = False
    """Whether the script has ended normally, but before the faults."""
    interrupted: bool = False
    checked: bool = False
    elections: int = 0
    lag_ms: float = 0.0
    """`elections` and `lag_ms` cover only the periods without a fault."""

    def __post_init__(self) -> None:
        self.recording = Recording(self.folder)

    @property
    def proxied(self) -> bool:
        return Need.LINKS in self.plan.needs

    @property
    def namespaces(self) -> bool:
        return Need.HOSTS in self.plan.needs

    @property
    def seams(self) -> bool:
        return Need.SEAMS in self.plan.needs


def flags_of(plan: FaultPlan) -> tuple[str, ...]:
    """Return the servers' flags. A large model causes enough snapshots at the default settings."""
    return (() if plan.large else SERVER_FLAGS) + (("--groups", str(plan.groups)) if plan.groups else ())


def servers_of(plan: FaultPlan, server_flags: tuple[str, ...]) -> ServerOptions:
    """Return the options that all clusters of a run share."""
    replicas = plan.replicas if plan.replicas > REPLICAS_MIN else 0
    return ServerOptions(flags=(*flags_of(plan), *server_flags), replicas=replicas, private=True)


def run_stage(
    plan: FaultPlan,
    stage: StagePlan,
    faults: Iterable[Planned],
    *,
    seed: int,
    folder: Path,
    tell: Tell,
    on_fault: Callable[[InjectedFault, StageRun], None] = lambda _one, _run: None,
    environment: dict[str, str] | None = None,
    server_flags: tuple[str, ...] = (),
    hosts: Hosts | None = None,
    script: Script | None = None,
    stretch: Stretch | None = None,
) -> StageRun:
    """Run one stage and return its outcome.

    `faults` is usually `stage.faults`, but a soak (a long chaos run) passes a generator that yields faults until the
    soak's time is up. `on_fault` is called after each fault. Process failures and Ctrl-C are recorded in the outcome,
    so only bugs raise exceptions.
    """
    run = StageRun(stage, time.monotonic(), folder)
    if script:
        run.seen = Observed([Worker(SCRIPT, 0)], compared_until_s=float("-inf"))
    options = replace(
        servers_of(plan, server_flags),
        environment=environment or {},
        disk_mb_per_s=plan.disk_mb_per_s,
        disk_mb=plan.disk_mb,
        ready_timeout_s=READY_TIMEOUT_S + plan.extra_s,
    )
    joined = ", joined by proxies that emulate network faults" * run.proxied
    joined += ", each in its own network namespace" * run.namespaces
    tell(f"stage {stage.name}: starting {counted(plan.nodes, 'server')}{joined}")
    begin = "; faults begin in a few seconds" * bool(plan.faults)
    hosts = hosts if run.namespaces else None
    try:
        with Cluster(
            plan.nodes, folder=folder, options=options, links=run.proxied, faults=run.seams, seed=seed, hosts=hosts
        ) as cluster:
            run.nodes = plan.nodes
            tell("starting the script" if script else "workers are training" + begin)
            load = ScriptLoad(cluster, plan, script, run.seen, stretch) if script else Load(cluster, plan, seed)
            run.seen = load.seen
            if isinstance(load, ScriptLoad):
                run.recording = load.recording
            nemesis = _Nemesis(plan, cluster, load, run, on_fault)
            sampler = Sampler(cluster, nemesis.sample)
            try:
                load.start()
                nemesis.go(faults)
            except ScriptEnded:
                assert isinstance(load, ScriptLoad)
                run.script_ended = run.script_finished = True
                for rank in load.idle_after_restart():
                    run.failed.append(f"the script resumes wrongly: after a restart, rank {rank} exited without a step")
            except ScriptError as error:
                phase_matters = run.recording.trace and not isinstance(error, FailedAfterRestart)
                run.failed.append(f"{nemesis.phase}, {error}" if phase_matters else str(error))
                run.script_ended = True
            finally:
                run.growth = sampler.stop()
                load.stop()
    except ProcessError as error:
        run.failed.append(f"{error.cause} ({error.hint})" if error.hint else error.cause)
    except KeyboardInterrupt:
        run.interrupted = True
    run.ended_s = time.monotonic()
    return run


class _Nemesis:
    def __init__(
        self,
        plan: FaultPlan,
        cluster: Cluster,
        load: Load,
        run: StageRun,
        told: Callable[[InjectedFault, StageRun], None],
    ) -> None:
        self._plan, self._cluster, self._load, self._run, self._told = plan, cluster, load, run, told
        self._replicas = Replicas(cluster, load)
        self._script, self.phase = isinstance(load, ScriptLoad), "before the first fault"
        self._since_s = 0.0
        """The start of the undisturbed period before the next fault. `_position` was sampled at that time."""
        self._position = Position(0, {}, frozenset())
        self._replication = Replication()

    def go(self, faults: Iterable[Planned]) -> None:
        margin = self._plan.margin
        try:
            if not self._load.await_steps(1, 0.0, FIRST_STEPS_S):
                raise ProcessError(
                    f"no step within {FIRST_STEPS_S + self._plan.extra_s:g} s of the start",
                    f"logs are in {self._cluster.folder}",
                )
            if not self._load.await_readers(0.0, FIRST_STEPS_S):
                raise ProcessError("the readers did not start", f"logs are in {self._cluster.folder}")
            self._scene().await_whole(SETTLE_S)
            self._mark()
            time.sleep(self._plan.baseline_s)
            if self._plan.large and not self._load.await_steps(1, time.monotonic(), self._plan.hang_s):
                raise ProcessError("training stopped before the first fault", f"logs are in {self._cluster.folder}")
            if not self._load.await_steps(margin, self._since_s, self._plan.hang_s, large=3) and self._script:
                raise ScriptError(f"the script completed {hang(self._plan.hang_s)}")
            for planned in faults:
                self.phase = f"at {planned.kind.name}"
                if not self._strike(planned):
                    return
            self._end()
        finally:
            self._replicas.close()

    def _mark(self) -> None:
        self._since_s = time.monotonic()
        self._position = self.sample()

    def sample(self) -> Position:
        """Query the servers. Any thread may call this."""
        asked_s = time.monotonic()
        return self._replication.add(status.ask_all(list(self._cluster.addresses.values()), timeout_s=1.0), asked_s)

    def _end_undisturbed(self) -> Position:
        """Record the elections and the lag since `_mark`."""
        position = self.sample()
        self._run.elections += self._position.elections_until(position)
        self._run.lag_ms = max(self._run.lag_ms, self._replication.take_lag_ms())
        return position

    def _scene(self) -> Scene:
        links = self._run.proxied or self._run.namespaces
        return Scene(self._cluster, self._load, links=links, seams=self._run.seams, extra_s=self._plan.extra_s)

    def _strike(self, planned: Planned) -> bool:
        """Inject a fault, remove it, and wait until the cluster is healthy. Return False if the stage must end."""
        kind, scene = planned.kind, self._scene()
        before_s, positions = self._since_s, [self._position]
        one = InjectedFault(
            kind=kind.name, repetition=planned.repetition, during=kind.during, follower=kind.follower,
            parameters=dict(planned.draw.values), before_s=before_s, start_s=0.0, end_s=0.0, healed_s=0.0, until_s=0.0,
            notes=scene.notes, acts=scene.acts, workers=scene.workers,
        )  # fmt: skip
        try:
            positions.append(self._end_undisturbed())
            injection = kind.inject(scene, planned.draw)
            one.start_s = time.monotonic()
            one.target = next(injection)
            one.start_s = scene.began_s or one.start_s
            self._hold(one, planned.hold_s)
            positions.append(self.sample())
            one.end_s = time.monotonic()
            for _ in injection:
                raise RuntimeError(f"{kind.name} yields twice")
            if not one.hang:
                scene.await_whole(kind.recovers_s)
            self._mark()
            one.healed_s, one.lag_ms = self._since_s, self._replication.take_lag_ms()
            one.hang = one.hang or not self._load.await_steps(1, one.healed_s, self._plan.hang_s)
            if not one.hang:
                self._rest(one, planned.rest_s)
                one.unseen = [] if self._script else self._replicas.sample_replicas()
        except ProcessError as error:
            one.lag_ms = max(one.lag_ms or 0.0, self._replication.take_lag_ms())
            one.problem = f"{error.cause} ({error.hint})" if error.hint else error.cause
            self._run.failed.append(f"{kind.name} ({one.target or 'not injected'}): {one.problem}")
        self._load.poll_records()
        positions += [self.sample()] * (4 - len(positions))
        one.until_s = time.monotonic()
        one.start_s = one.start_s or one.until_s
        one.end_s = one.end_s or one.until_s
        one.healed_s = one.healed_s or one.until_s
        one.commits = tuple(at.commits for at in positions)  # type: ignore[assignment]
        one.terms = tuple(sum(at.terms.values()) for at in positions)  # type: ignore[assignment]
        self._run.injected.append(one)
        self._told(one, self._run)
        return not one.hang and (not one.problem or self._recovered(scene))

    def _recovered(self, scene: Scene) -> bool:
        """Clean up after a fault that could not be injected or removed. Return whether the stage can continue."""
        try:
            scene.heal_all()
            scene.await_whole(SETTLE_S)
        except ProcessError as error:
            self._run.failed.append(f"stage aborted: {error.cause}")
            return False
        self._mark()
        self._replication.take_lag_ms()  # This lag belongs to the failed fault.
        return self._load.await_steps(self._plan.margin, self._since_s, self._plan.hang_s)

    def _hold(self, one: InjectedFault, hold_s: float) -> None:
        time.sleep(max(0.0, one.start_s + hold_s - time.monotonic()))
        if one.during is During.STEPS:
            # The large model's second step lies entirely within the fault. A throttled link cannot carry such a step.
            large = 0 if "mb_per_s" in one.parameters else 2
            one.hang = not all(
                self._load.await_steps(count + 1, one.start_s, self._plan.hang_s, large=min(count, large))
                for count in range(DURING_STEPS_MIN)
            )
        else:
            self._load.check()

    def _rest(self, one: InjectedFault, rest_s: float) -> None:
        """Let the workloads run undisturbed after a fault. This period is also the baseline for the next fault."""
        time.sleep(max(0.0, one.healed_s + rest_s - time.monotonic()))
        if not self._load.await_steps(self._plan.margin, one.healed_s, self._plan.hang_s):
            one.hang = self._script  # For a script, the limit applies to each step.
        self._load.await_reads(one.start_s, self._plan.hang_s)
        self._load.await_readers(one.healed_s, self._plan.hang_s)

    def _end(self) -> None:
        """Stop the workloads, and check that all replicas converge and contain every acknowledged update."""
        if isinstance(self._load, ScriptLoad):
            self.phase = "after the last fault"
            self._load.continue_after_restarts()
        self._end_undisturbed()
        self._load.stop()
        scene = self._scene()
        scene.await_whole(SETTLE_S)
        scene.until(self._equal, "all replicas to be at one version", SETTLE_S)
        self._run.final += [] if self._script else self._replicas.sample_replicas()
        self._run.checked = True

    def _equal(self) -> bool:
        answers = self._cluster.statuses(blocks=True)
        nodes = status.reached(answers)
        names = {model.model: model.name for node in nodes for model in node.models}
        models = [model for model, name in names.items() if self._script or name in (DIGITS, COUNTING, *SLOW)]
        for model in models:
            for copies in status.block_states(answers, model).values():
                if len({copy.version for copy in copies.values()}) > 1:
                    return False
                if len({copy.digest for copy in copies.values()}) > 1:
                    raise ProcessError("replicas have the same version but different digests", str(copies))
        return bool(models)
