"""Runs all stages of a chaos plan, checks them, and builds the `ChaosResult`.

A failed run keeps its logs and server data in one directory, and its result includes the command that repeats it.
Ctrl-C ends all child processes and gives an incomplete result, if any fault has finished. Progress is reported line by
line through the `tell` callback.
"""

from __future__ import annotations

import datetime
import shlex
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from paramserver.common.listing import counted
from paramserver.lab import machine
from paramserver.lab.chaos import counting, impact, reader_impact, reference, script_length, script_verdict
from paramserver.lab.chaos.growth import unwatched
from paramserver.lab.chaos.impact import Conditions, InjectedFault
from paramserver.lab.chaos.load import COUNTING, DIGITS, READERS, READS
from paramserver.lab.chaos.nemesis import StageRun, flags_of, run_stage, servers_of
from paramserver.lab.chaos.observed import ASYNCHRONOUS, LARGE, SCRIPT, Observed
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.result import (
    BIN_MS,
    ChaosResult,
    FaultResult,
    Mark,
    Stage,
    Timeline,
    WorkerTimeline,
)
from paramserver.lab.chaos.schedule import Planned, StagePlan, drawn, skipped
from paramserver.lab.chaos.script_load import ScriptLoad
from paramserver.lab.cluster import Cluster
from paramserver.lab.hosts import Hosts
from paramserver.lab.scripts.script import Recording, Script, Trace

DURABILITY = "fsync"
GENTLE_ROUNDS = 3
Tell = Callable[[str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosOptions:
    """The options of a chaos run.

    Attributes:
        minutes: The duration of a soak, which repeats the plan until the time is up. None runs the plan once.
        folder: The directory for logs and server data. None uses a temporary directory.
        keep: Whether to keep logs and data even if the run passes.
        environment: Additional environment variables for the servers.
        hosts: One network namespace per node, for real network faults. This process must be inside `Hosts.entered`.
            With None, proxies emulate all network faults.
        script: A user's script, which replaces the built-in workloads.
        skipped: The kinds that were removed from the plan, each with the reason.
        strict: Whether the run fails if the script's weights could not be compared.
        durability: The durability that `server_flags` selects, for the result.
    """

    plan: FaultPlan
    seed: int
    command: str
    replay: str
    minutes: float | None = None
    folder: Path | None = None
    keep: bool = False
    environment: dict[str, str] | None = None
    server_flags: tuple[str, ...] = ()
    hosts: Hosts | None = None
    script: Script | None = None
    skipped: dict[str, str] | None = None
    strict: bool = False
    durability: str = DURABILITY


def run_chaos(options: ChaosOptions, tell: Tell) -> ChaosResult:
    folder = options.folder or Path(tempfile.mkdtemp(prefix="paramserver-chaos-"))
    try:
        result = _run(options, folder, tell)
    except KeyboardInterrupt:
        if not options.keep:
            _remove(options, folder)
        raise
    except Exception:
        tell(f"logs and data: {folder}")
        raise
    if not result.kept:
        _remove(options, folder)
    return result


def _remove(options: ChaosOptions, folder: Path) -> None:
    """Remove the files of the run, and also the directory if it is a temporary one."""
    if options.folder is None:
        shutil.rmtree(folder, ignore_errors=True)
        return
    for stage in folder.glob("stage-*"):
        shutil.rmtree(stage, ignore_errors=True)


def _run(options: ChaosOptions, folder: Path, tell: Tell) -> ChaosResult:
    begun, origin_s = datetime.datetime.now(datetime.UTC), time.monotonic()
    plan = options.plan if options.minutes is None else replace(options.plan, together=True)
    stages = drawn(plan, options.seed, hosts=options.hosts is not None)
    total = 0 if options.minutes is not None else sum(len(stage.faults) for stage in stages)
    runs: list[StageRun] = []

    def on_fault(one: InjectedFault, run: StageRun) -> None:
        tell(line_of(one, run, sum(len(each.injected) for each in (*runs, run)), total))

    def repeat(number: int, wanted: Trace) -> Trace:
        assert options.script is not None
        tell(f"running the script without faults{' again' * (number > 1)}, to compare the weights")
        servers = servers_of(plan, options.server_flags)
        with Cluster(plan.nodes, folder=folder / f"stage-undisturbed-{number}", options=servers) as cluster:
            return script_verdict.undisturbed(ScriptLoad(cluster, plan, options.script, Observed()), wanted)

    def attempt(stage: StagePlan, name: str, finished: Recording | None) -> StageRun:
        faults: Iterable[Planned] = stage.faults
        if options.minutes is not None:
            faults = _endless(plan, options.seed, time.monotonic() + options.minutes * 60)
        return run_stage(
            plan,
            stage,
            faults,
            seed=options.seed,
            folder=folder / name,
            tell=tell,
            on_fault=on_fault,
            environment=options.environment,
            server_flags=options.server_flags,
            hosts=options.hosts,
            script=options.script,
            stretch=script_length.stretch_for(plan, stage, finished) if finished else None,
        )

    finished = None  # The records of a script that has ended before the faults.
    for number, stage in enumerate(stages):
        run = attempt(stage, f"stage-{number}", finished)
        if run.script_finished and not finished and run.recording.steps >= script_length.steps_needed(plan, stages):
            finished = run.recording
            tell(f"the script ended after {counted(finished.steps, 'step')}, so it starts again with slower steps")
            run = attempt(stage, f"stage-{number}-slowed", finished)
        if run.script_finished:
            run.failed.append(script_length.too_short(plan, stages, run.recording))
        runs.append(run)
        if run.interrupted or run.script_ended:
            break
    judgment = script_verdict.Judgment()
    if options.script:
        judgment = script_verdict.judge(runs, options.script.workers, repeat)
    incomplete = any(run.interrupted for run in runs)
    if incomplete and not any(run.injected for run in runs):
        raise KeyboardInterrupt
    try:
        if not options.script:
            tell("repeating the training without faults, to compare the weights")
        judged = [_judge(one, plan, options.seed, origin_s) for one in runs]
    except KeyboardInterrupt:
        tell("the results need this comparison; press Ctrl-C again to discard them")
        judged = [_judge(one, plan, options.seed, origin_s) for one in runs]
    faults_found = tuple(fault for faults, _ in judged for fault in faults)
    judged_stages = tuple(stage for _, stage in judged)
    stopped = runs[-1].script_ended  # The script's own failure then explains the missing faults.
    growth = tuple(one for run in runs for one in run.growth) if options.minutes is not None else ()
    problems = impact.problems(
        faults_found,
        judged_stages,
        planned=len(faults_found) if options.minutes is not None or incomplete or stopped else total,
        growth=growth,
        failed=[said for run in runs for said in run.failed],
        hang_s=plan.hang_s,
    )
    if options.minutes is not None and not incomplete:
        problems = (*problems, *unwatched(growth, options.minutes))
    if plan.faults and not faults_found and not stopped:
        problems = (*problems, "no fault was injected")
    if options.strict and not (problems or incomplete) and (why := judgment.unchecked.get("weights")):
        problems = (f"--strict needs a comparison of the weights, but {why}",)
    kept = str(folder) if problems or options.keep else ""
    return ChaosResult(
        mode="run" if options.minutes is None else "soak",
        command=options.command,
        replay=options.replay,
        suite=plan.name,
        seed=options.seed,
        plan=plan.as_file(),
        begun=begun.strftime("%Y-%m-%dT%H:%M:%SZ"),
        seconds=round(time.monotonic() - origin_s, 1),
        versions=machine.versions(),
        machine=machine.machine(),
        durability=options.durability,
        loads=_loads(plan, options.server_flags, options.script, slowed=finished is not None),
        stages=judged_stages,
        faults=faults_found,
        timeline=_timeline(runs, faults_found, origin_s),
        summary=impact.summary(faults_found, judged_stages),
        problems=problems,
        skipped=skipped(plan) | (options.skipped or {}),
        unchecked=judgment.unchecked,
        compared_steps=judgment.compared_steps,
        growth=growth,
        kept=kept,
        incomplete=incomplete,
    )


def _endless(plan: FaultPlan, seed: int, end_s: float) -> Iterator[Planned]:
    """Yield the plan's faults repeatedly until `end_s`, with new random draws in each pass.

    Only one pass in every GENTLE_ROUNDS includes the faults that end server processes. During the other passes, the
    servers stay up long enough for their memory growth to be measured.
    """
    number = 0
    while True:
        (stage,) = drawn(plan, seed + number * 1_000_003)
        gentle = [one for one in stage.faults if not one.kind.ends_servers]
        harsh = [one for one in stage.faults if one.kind.ends_servers]
        for planned in gentle if number % GENTLE_ROUNDS else [*gentle, *harsh]:
            if time.monotonic() >= end_s:
                return
            yield Planned(planned.kind, planned.repetition + number, planned.draw, planned.hold_s, planned.rest_s)
        number += 1


def _judge(run: StageRun, plan: FaultPlan, seed: int, origin_s: float) -> tuple[tuple[FaultResult, ...], Stage]:
    bits = reference.digests(seed, plan.digits_ranks, impact.versions_wanted(run.seen))
    conditions = Conditions(stage=run.plan.name, origin_s=origin_s, margin=plan.margin, proxied=run.proxied)
    faults = impact.judge(run.injected, run.seen, bits, conditions)
    lost, duplicated = impact.beyond(run.injected, run.seen)
    stale = impact.stale_beyond(run.injected, run.seen)
    last_s = run.injected[-1].until_s if run.injected else run.begun_s
    different = impact.differing([sample for sample in run.seen.digests if sample.time_s >= last_s], bits)
    different += [what for time_s, what in run.seen.differences if time_s >= last_s]
    final = list(run.final)
    final += [f"{lost} acknowledged updates are lost"] if lost else []
    final += [f"{duplicated} updates were applied twice"] if duplicated else []
    final += [f"{stale} linearizable reads were stale"] if stale else []
    went_back = run.seen.went_back(last_s)
    final += [f"{counted(went_back, 'read')} went back in time"] if went_back else []
    final += different[: impact.PROBLEMS_SHOWN_MAX]
    first = run.injected[0] if run.injected else None
    stage = Stage(
        name=run.plan.name,
        nodes=run.nodes,
        proxied=run.proxied,
        namespaces=run.namespaces,
        seams=run.seams,
        start_ms=round((run.begun_s - origin_s) * 1000, 1),
        end_ms=round((run.ended_s - origin_s) * 1000, 1),
        undisturbed=impact.undisturbed(run.injected, run.seen),
        final=tuple(final),
        **impact.checks(run.seen, last_s, (lost, duplicated, stale), identical=not different),
        checked=run.checked,
        elections=run.elections,
        lag_ms=run.lag_ms,
        readers=reader_impact.figures(run.seen.calls_between(first.before_s, first.start_s) if first else ()),
        went_back=went_back,
    )
    return faults, stage


def _loads(
    plan: FaultPlan, server_flags: Sequence[str], script: Script | None, *, slowed: bool
) -> dict[str, dict[str, object]]:
    large = {"model_mb": plan.model_mb, "table_mb": plan.table_mb, "checked": "all weights and updated rows, per step"}
    asynchronous = {
        "ranks": plan.asynchronous_ranks,
        "mode": "ASP",
        "checked": "each push of each rank, in every lookup",
    }
    readers = {"readers": plan.readers, "timeout_ms": plan.readers_timeout_ms, "pace_ms": plan.readers_pace_ms}
    built_in: dict[str, dict[str, object]] = {
        DIGITS: {
            "ranks": plan.digits_ranks, "mode": "BSP", "model": "64-128-64-10 perceptron on handwritten digits, adam",
            "pace_ms": plan.digits_pace_ms, "checked": "bits of every block at every look, against plain NumPy",
        },
        COUNTING: {
            "ranks": counting.RANKS, "mode": "BSP", "blocks": counting.BLOCKS, "block_bytes": counting.BLOCK_BYTES,
            "pace_ms": plan.counting_pace_ms, "checked": "each update of each rank, block and row, and each eviction",
        },
        READS: {
            "pace_ms": plan.reads_pace_ms, "each_node_pace_ms": plan.node_reads_pace_ms,
            "checked": "linearizable reads against what was acknowledged or read before each began",
        },
        **({LARGE: large} if plan.large else {}),
        **({ASYNCHRONOUS: asynchronous} if plan.asynchronous_ranks else {}),
        **({READERS: {**readers, "checked": "no lookup or pull goes back"}} if plan.readers else {}),
    }  # fmt: skip
    own: dict[str, dict[str, object]] = {}
    if script:
        own[SCRIPT] = {"ranks": script.workers, "command": shlex.join(script.command), "slowed": slowed}
        own[SCRIPT] |= {"launch": " ".join(script.flags)} if script.flags else {}
    return {
        **(own or built_in),
        **({"disks": {"mb_per_s": list(plan.disk_mb_per_s), "mb": plan.disk_mb}} if plan.limits_disks else {}),
        "servers": {"flags": " ".join((*flags_of(plan), *server_flags))},
    }  # fmt: skip


def _timeline(runs: Sequence[StageRun], faults: Sequence[FaultResult], origin_s: float) -> Timeline:
    def binned(times: Iterable[float]) -> tuple[int, ...]:
        return tuple(sorted(int((at - origin_s) * 1000) // BIN_MS * BIN_MS for at in times))

    return Timeline(
        bin_ms=BIN_MS,
        workers=tuple(
            WorkerTimeline(
                stage=run.plan.name,
                load=worker.load,
                rank=worker.rank,
                steps_ms=binned(worker.times),
                errors_ms=binned(error.time_s for error in worker.errors),
            )
            for run in runs
            for worker in run.seen.workers
        ),
        reads_ms=binned(read.ended_s for run in runs for read in run.seen.reads if read.node == 0),
        marks=tuple(
            Mark(stage=one.stage, kind=one.kind, target=one.target, start_ms=one.start_ms, end_ms=one.end_ms)
            for one in faults
        ),
        readers=reader_impact.points((one for run in runs for one in run.seen.reader_calls), origin_s),
    )


def line_of(one: InjectedFault, run: StageRun, number: int, total: int) -> str:
    """Return the progress line for a finished fault. The correctness checks follow at the end of the run."""
    stall = impact.stall_ms(one, run.seen)
    if one.problem:
        came = f"FAILED: {one.problem.splitlines()[0]}"
    elif one.hang:
        came = "HANG"
    else:
        came = f"training stalled for {stall:.0f} ms" if stall is not None else "no step completed since"
    if calls := run.seen.calls_between(one.start_s, one.until_s):
        came += f"; {sum(len(some.errors) for some in calls)} of {sum(some.calls for some in calls)} reads failed"
    return f"{number}{f'/{total}' if total else ''} {impact.named(one.kind, one.target)}: {came}"
