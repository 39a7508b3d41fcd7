"""Compares the weights of a user's script under faults with its weights in runs without faults."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from paramserver.common import rehearsal
from paramserver.common.rehearsal import Observation
from paramserver.lab.chaos.nemesis import StageRun
from paramserver.lab.chaos.script_load import ScriptError, ScriptLoad
from paramserver.lab.script import Trace
from paramserver.processes.errors import ProcessError

RESUME_HINT = "look for a counter, iterator or random generator that starts again, and try paramserver rehearse"


def undisturbed(load: ScriptLoad, wanted: Trace) -> Trace:
    """Run the script until it has taken the `wanted` steps, has ended, or has evidently taken other steps."""
    trace = load.recording.trace
    try:
        load.start()
        while not wanted.keys() <= trace.keys() and len(trace) < 2 * len(wanted):
            if not load.await_steps(1, time.monotonic(), load.plan.hang_s):
                raise ScriptError("the script stopped taking steps")
    except ScriptError:
        if load.launcher.code != 0 or not trace:
            raise
    finally:
        load.stop()
    return trace


def unchecked(runs: Sequence[StageRun], repeat: Callable[[int, Trace], Trace]) -> dict[str, str]:
    """Add the results of the comparison to `runs`, and return the reason for each check that could not be made.

    `repeat(number, wanted)` runs the script without faults.
    """
    found = {"lost updates, duplicated updates and stale reads": "only the built-in workloads count them"}
    resumed = [_steps_after(run, one.start_s) for run in runs for one in run.struck if one.kind == "kill_worker"]
    if resumed:
        found["later effects of a restart"] = f"the script was stopped {max(resumed):,} steps after a restart"
    elif not runs[-1].script_ended:
        found["resuming"] = "no kill_worker fault was completed"
    try:
        why = "the run was interrupted" if runs[-1].interrupted else _compare([r for r in runs if r.struck], repeat)
    except KeyboardInterrupt:
        runs[-1].interrupted, why = True, "the run was interrupted"
    except (ScriptError, ProcessError) as error:
        runs[-1].failed.append(f"in a run without faults, {error}")
        why = "a run without faults failed"
    return {"weights": why, **found} if why else found


def _steps_after(run: StageRun, time_s: float) -> int:
    return len({one.step for one in run.trace.values() if one.time_s > time_s})


def _compare(runs: Sequence[StageRun], repeat: Callable[[int, Trace], Trace]) -> str:
    if not runs:
        return "no fault was completed"
    if (runs[0].folder / rehearsal.INEXACT).exists():
        return rehearsal.WHY_INEXACT
    wanted = {key: one for run in runs for key, one in run.trace.items()}
    expected = repeat(1, wanted)
    different = [(run, one) for run in runs if (one := _first_difference(run.trace, expected))]
    unsteady = next((one for run, one in different if one.time_s < run.struck[0].start_s), None)
    if different and not unsteady:
        wanted = {key: one for key, one in expected.items() if key in wanted}
        unsteady = _first_difference(wanted, repeat(2, wanted))
    if unsteady:
        return f"the script is not deterministic: runs without faults differ {unsteady.where}"
    for run in runs:
        run.seen.compared_until_s = float("inf")
    for run, one in different:
        starts = {(at.rank, at.process_group) for at in run.trace.values() if at.step <= one.step}
        finding = f"two runs without faults agree, but this run differs {one.where}"
        if len(starts) > len(dict(starts)):
            run.failed.append(f"the script resumes wrongly: {finding}; {RESUME_HINT}")
        else:
            run.failed.append(f"a fault changed the training: {finding}")
        run.seen.differences.append((one.time_s, f"the weights differ {one.where}"))
        run.seen.compared_until_s = one.time_s
    return ""


def _first_difference(found: Trace, expected: Trace) -> Observation | None:
    different = (one for key, one in found.items() if key not in expected or expected[key].digests != one.digests)
    return min(different, key=lambda one: one.time_s, default=None)
