"""Implements `paramserver rehearse`, which checks that a training script resumes exactly."""

from __future__ import annotations

import math
import signal
import sys
import time
from typing import NoReturn

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape
from paramserver.common import rehearsal
from paramserver.common.listing import listed
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.scripts import comparison, resuming
from paramserver.lab.scripts.comparison import Items
from paramserver.lab.scripts.script import HANG_S, RUN_DIRECTORY, START_S, Recording, Script, Trace, hang, launcher_of
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError
from paramserver.processes.patience import Patience

DESCRIPTION = """\
Run the first steps of a NumPy, CuPy, JAX or PyTorch training script three times on temporary servers: twice without
faults, and once with kills. Report the first step at which the runs differ, and the likely cause."""
COMMAND = "paramserver rehearse -n 2 -- python train.py"
SCRIPT_HELP = f"\nIn the script's command, {RUN_DIRECTORY} becomes a new directory for the files of each run.\n"
EPILOG = f"example:\n  {COMMAND}\n{SCRIPT_HELP}"
HANG_TIMEOUT = Flag(
    "--hang-timeout",
    f"report a hang if a worker completes no step for this long [{HANG_S:g} for a script]",
    flags.number(1, 86_400),
    metavar="SECONDS",
)
_STEPS_MIN = 4
SCRIPT_FLAGS = (
    Flag("--workers", "number of workers that run the script", flags.integer(1, 64), 1, "N", short="-n"),
    Flag("--restart-together", "as for launch; needed for Run with several workers"),
    Flag("--process-group", "as for launch"),
)
FLAGS = (
    *SCRIPT_FLAGS,
    Flag("--steps", "stop each run after this many steps", flags.integer(_STEPS_MIN, 10_000), 12, "N"),
    HANG_TIMEOUT,
)

_LOG_LINES = 30
_POLL_S = 0.05


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "rehearse")
    if not any(RUN_DIRECTORY in word for word in values.command):
        warning = f"the script runs three times, and writes its usual files; pass it {RUN_DIRECTORY} for them"
        print(f"warning: {warning}", file=sys.stderr)
    first = _launch(values, "run 1 of 3, without faults", []).trace
    kills = _kills(first)
    second = _launch(values, "run 2 of 3, without faults", []).trace
    if first.keys() != second.keys():
        raise CommandError(
            "two runs without faults made different steps, or used different model names",
            f"use a fixed name, and pass {RUN_DIRECTORY} as the directory of the script's checkpoints",
        )
    unsteady: Items = set()
    for at, items in comparison.differences(first, second):
        if tensors := {one for one in items if one[0] == rehearsal.TENSOR}:
            where = f"{at.where}, in {_named(tensors)}"
            print(f"The script is not deterministic: two runs without faults differ {where}")
            print("Likely cause: a generator has no seed, or PyTorch needs use_deterministic_algorithms(True)")
            print(f"If the script reads files that an earlier run wrote, pass {RUN_DIRECTORY} as its output directory")
            return codes.CHECK_FAILED
        unsteady |= items
    steps, ranks = (", ".join(str(one[at]) for one in kills) for at in (0, 1))
    title = f"run 3 of 3, with kills at steps {steps}" + f" (ranks {ranks})" * (values["workers"] > 1)
    code = _report(first, _launch(values, title, kills), unsteady, kills[0][0])
    if ignored := {one for one in unsteady if one[0] not in comparison.HINTS}:
        print(f"Not compared, because they differ even without faults: {_named(ignored)}")
    return code


def script_of(values: flags.Values) -> Script:
    return Script(values.command, values["workers"], tuple(one.name for one in SCRIPT_FLAGS[1:] if values[one.key]))


def _launch(values: flags.Values, title: str, kills: list[tuple[int, int, bool]]) -> Recording:
    print(title, flush=True)
    script, own = script_of(values), ("--cold-restarts", "--max-restarts", str(len(kills)))
    try:
        with Cluster(1, options=ServerOptions(private=True)) as cluster:
            recording = Recording(cluster.folder.absolute())
            launcher = launcher_of(script, cluster, *own, steps=values["steps"], kills=kills)
            try:
                launcher.start()
                _await_end(launcher, recording, script, values["hang_timeout"] or HANG_S)
            finally:
                launcher.terminate()
            if launcher.code:
                _report_failure(launcher, recording, "after a restart" if kills else "without any fault")
            if len({key[0] for key in recording.trace}) < _STEPS_MIN and not kills:
                raise CommandError(recording.too_short(f"{_STEPS_MIN} steps"))
            return recording
    except ProcessError as error:
        raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error


def _await_end(launcher: Child, recording: Recording, script: Script, hang_s: float) -> None:
    """Read the records until the launcher exits. Raises CommandError after a rejection or a hang."""
    starting, exits = set(range(script.workers)), 0
    patience = Patience(limit_s := max(START_S, hang_s))
    while True:
        running, steps = launcher.running, recording.read()
        if rejection := recording.rejection(script):
            raise CommandError(escape(rejection, None))
        if not running:
            return
        killed, exits = {one.rank for one in recording.exits[exits:] if one.code}, len(recording.exits)
        if steps or killed:
            starting = (starting - {one.rank for one in steps}) | killed
            patience = Patience(limit_s := max(START_S, hang_s) if starting else hang_s)
        elif patience.over:
            raise CommandError(f"the script completed {hang(limit_s)}")
        time.sleep(_POLL_S)


def _report_failure(launcher: Child, recording: Recording, when: str) -> NoReturn:
    """Print the end of the output of the worker that failed, because its log is about to be deleted."""
    failures = [one for one in recording.exits if one.code]
    failed = next((one for one in failures if one.code != -signal.SIGKILL), failures[-1] if failures else None)
    output = recording.output_of(failed.rank) if failed else launcher.output()
    print(*(escape(line, None) for line in output.splitlines()[-_LOG_LINES:]), sep="\n", file=sys.stderr)
    how = f"rank {failed.rank} {failed.how}" if failed else f"the launcher exited with code {launcher.code}"
    raise CommandError(f"the script fails {when}: {how}", "see its output above")


def _kills(trace: Trace) -> list[tuple[int, int, bool]]:
    """Kill the last rank after an update, rank 0 before an update, and rank 0 at the start of the second epoch."""
    epochs = {key[0]: trace[key].epoch for key in sorted(trace)}
    steps = list(epochs)
    later = [step for step in steps[:-1] if epochs[step] > epochs[steps[0]]]
    kills = dict.fromkeys(later[:1], (0, False))
    kills |= {steps[len(steps) // 4]: (max(key[1] for key in trace), False), steps[len(steps) * 2 // 3]: (0, True)}
    return [(step, *kills[step]) for step in sorted(kills)]


def _report(expected: Trace, killed: Recording, unsteady: Items, first_kill: int) -> int:
    found, names = killed.trace, {model for _, _, model in expected}
    if setback := resuming.earlier_step(killed.history) or resuming.other_model(killed.history, names):
        print(f"The script resumes wrongly: {setback.finding}; {setback.hint}")
        return codes.CHECK_FAILED
    # Steps that only one run has made are judged below, because each run stops after a number of steps.
    both = {key: one for key, one in found.items() if key in expected}
    finding = comparison.compare(expected, both, unsteady)
    until_s = finding.at.time_s if finding else math.inf
    earlier = (one.items for one in comparison.differences(expected, both, unsteady) if one.at.time_s <= until_s)
    variables = {one for items in earlier for one in items if one[0] == rehearsal.VALUE}
    restarted = resuming.restarted_ranks([one for one in killed.history if one.time_s <= until_s])
    if finding and finding.at.step < first_kill and not restarted:
        print(f"The script is not deterministic: the third run differs {finding.at.where}, before its first kill")
        print("Likely cause: the ranks create different initial weights; use the same seed for them on all ranks")
        return codes.CHECK_FAILED
    if finding:
        print(f"The script resumes wrongly: the run with kills differs {finding.at.where}, in {_named(finding.wrong)}")
        for cause in comparison.causes(finding, killed):
            print("Likely cause:", escape(cause, None))
        if variables:
            print(f"These differ too, so put them into a dict for track() or Run: {_named(variables)}")
        return codes.CHECK_FAILED
    # A rank can be killed after the servers have applied a step that it has not recorded, so compare only the ends.
    if (last := max(found, default=(0,))[0]) != max(expected)[0]:
        print(f"The script resumes wrongly: the run with kills ends at step {last}, not {max(expected)[0]}")
        for cause in killed.limits or [comparison.LOOP_CAUSE]:
            print("Likely cause:", escape(cause, None))
        return codes.CHECK_FAILED
    print(f"The runs agree up to step {last}.")
    for limit in killed.limits:
        print(f"A restart at another point may change the result: {escape(limit, None)}")
    if variables:
        print(f"Later steps cannot be judged, because these differ after a restart: {_named(variables)}")
        print("Track them, or raise --steps until they could affect the training.")
    return codes.OK


def _named(items: Items) -> str:
    ordered = sorted(items, key=lambda one: (one[0] == rehearsal.TENSOR, one))
    return escape(listed(map(" ".join, ordered), ", "), None)
