"""Judges a user's script: checks its restarts, and compares its weights with those of runs without faults.

The faults come first, because only then is the number of steps known. One run without faults follows. A second follows
only after a difference, and tells a script that is not deterministic from one that resumes wrongly. The former can
pass, because most GPU jobs are not deterministic, and their stalls are still valid.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from paramserver.common import rehearsal
from paramserver.common.listing import counted, listed
from paramserver.lab.chaos.nemesis import StageRun
from paramserver.lab.chaos.observed import Counted
from paramserver.lab.chaos.script_load import ScriptEnded, ScriptError, ScriptLoad
from paramserver.lab.scripts import comparison, resuming
from paramserver.lab.scripts.script import RUN_DIRECTORY, Trace, hang
from paramserver.processes.errors import ProcessError

FILES_HINT = f"if it reads files that an earlier run wrote, pass {RUN_DIRECTORY} as its output directory"
COUNTS = "lost updates, duplicated updates and stale reads"

Repeat = Callable[[int, Trace], Trace]
"""`repeat(number, wanted)` runs the script without faults."""


@dataclass(slots=True)
class Judgment:
    unchecked: dict[str, str] = field(default_factory=dict)
    """The reason for each check that could not be made."""
    compared_steps: int | None = None


def undisturbed(load: ScriptLoad, wanted: Trace) -> Trace:
    """Run the script until it has taken the `wanted` steps, has ended, or has evidently taken other steps."""
    trace = load.recording.trace
    try:
        load.start()
        while not wanted.keys() <= trace.keys() and len(trace) < 2 * len(wanted):
            if not load.await_steps(1, time.monotonic(), load.plan.hang_s):
                raise ScriptError(f"the script completed {hang(load.plan.hang_s)}")
    except ScriptEnded:
        if not trace:
            raise ScriptError(f"the script ended without a step; {FILES_HINT}") from None
    finally:
        load.stop()
    return trace


def judge(runs: Sequence[StageRun], workers: int, repeat: Repeat) -> Judgment:
    """Add the findings to `runs`, and return what was checked."""
    judgment = Judgment()
    try:
        if runs[-1].interrupted:
            why = "the run was interrupted"
        else:
            why = _compare([run for run in runs if run.injected], repeat, judgment)
    except KeyboardInterrupt:
        runs[-1].interrupted, why = True, "the run was interrupted"
    except (ScriptError, ProcessError) as error:
        runs[-1].failed.append(f"in a run without faults, {error}")
        why = "a run without faults failed"
    if why:
        judgment.unchecked["weights"] = why
    judgment.unchecked |= _unchecked_restarts(runs, workers)
    if not any(run.seen.replicas for run in runs):
        judgment.unchecked[COUNTS] = "only the built-in workloads count them"
    return judgment


def _unchecked_restarts(runs: Sequence[StageRun], workers: int) -> dict[str, str]:
    resumed = [_steps_after(run, one.start_s) for run in runs for one in run.injected if one.kind == "kill_worker"]
    if not resumed:
        return {} if runs[-1].script_ended else {"resuming": "no kill_worker fault was completed"}
    found = {}
    if not any(run.failed for run in runs):
        found["later effects of a restart"] = f"the test ended {counted(max(resumed), 'step')} after a restart"
        if limits := sorted({one for run in runs for one in run.recording.limits}):
            found["restarts at other points of an iteration"] = "; ".join(limits)
    restarted = {rank for run in runs for rank in resuming.restarted_ranks(run.recording.history)}
    if spared := [f"rank {rank}" for rank in range(workers) if rank not in restarted]:
        found[f"resuming of {listed(spared, ', ')}"] = "each kill_worker fault restarts one rank; raise --repetitions"
    return found


def _steps_after(run: StageRun, time_s: float) -> int:
    return len({one.step for one in run.recording.trace.values() if one.time_s > time_s})


def _compare(runs: Sequence[StageRun], repeat: Repeat, judgment: Judgment) -> str:
    """Return why the weights could not be compared, or "" if they were."""
    if not runs:
        return "no fault was completed"
    if _blame_setbacks(runs, [resuming.earlier_step(run.recording.history) for run in runs]):
        return "the script lost its progress"
    inexact = (runs[0].folder / rehearsal.INEXACT).exists()
    if inexact and not any(resuming.other_model(run.recording.history) for run in runs):
        return rehearsal.WHY_INEXACT
    wanted = {key: one for run in runs for key, one in run.recording.trace.items()}
    expected = repeat(1, wanted)
    names = {model for _, _, model in expected}
    if _blame_setbacks(runs, [resuming.other_model(run.recording.history, names) for run in runs]):
        return "the script lost its progress"
    if inexact:
        return rehearsal.WHY_INEXACT
    if any(run.recording.history[0].model not in names for run in runs):
        return "each run uses another model name"
    different = [(run, one) for run in runs if (one := comparison.compare(expected, run.recording.trace))]
    if different:
        wanted = {key: one for key, one in expected.items() if key in wanted}
        if unsteady := comparison.compare(repeat(2, wanted), wanted):
            return f"the script is not deterministic: two runs without faults differ {unsteady.at.where}; {FILES_HINT}"
    for run, one in different:
        if one.at.time_s < run.injected[0].start_s:
            return f"the script differs from two later runs {one.at.where}, before the first fault; {FILES_HINT}"
    for run in runs:
        run.seen.compared_until_s = float("inf")
    for run, one in different:
        _blame_difference(run, one)
    compared = ({(step, model) for step, _, model in run.recording.trace.keys() & expected.keys()} for run in runs)
    judgment.compared_steps = sum(map(len, compared))
    return ""


def _blame_setbacks(runs: Sequence[StageRun], setbacks: Sequence[resuming.Setback | None]) -> bool:
    for run, one in zip(runs, setbacks, strict=True):
        if one is not None:
            run.failed.insert(0, f"the script resumes wrongly: {one.finding}; {one.hint}")
            run.seen.replicas.append(Counted(_last_kill_s(run, one.time_s) or one.time_s, one.lost_steps, 0))
    return any(setbacks)


def _blame_difference(run: StageRun, found: comparison.Finding) -> None:
    """A mistake in resuming may show much later, so blame the last restart, and not the fault that was active."""
    one, hint = found.at, "; ".join(comparison.causes(found, run.recording))
    finding = f"two runs without faults agree, but this run differs {one.where}"
    if not found.items:
        finding = f"it still trains {one.where}, when runs without faults have ended"
    killed_s = _last_kill_s(run, one.time_s)
    cause = f"the script resumes wrongly: {finding}; {hint}" if killed_s else f"a fault changed the training: {finding}"
    run.failed.insert(0, cause)
    run.seen.compared_until_s = killed_s or one.time_s
    run.seen.differences.append((run.seen.compared_until_s, f"the weights differ {one.where}"))


def _last_kill_s(run: StageRun, time_s: float) -> float | None:
    return max(
        (one.start_s for one in run.injected if one.kind == "kill_worker" and one.start_s < time_s), default=None
    )
