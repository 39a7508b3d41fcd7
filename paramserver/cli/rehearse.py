"""Implements `paramserver rehearse`, which checks that a training script resumes exactly."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.common import rehearsal
from paramserver.common.listing import listed
from paramserver.common.rehearsal import Observation, Plan
from paramserver.lab.script import Recording, Script, Trace

DESCRIPTION = """\
Run the first steps of a NumPy, CuPy, JAX or PyTorch training script three times on temporary servers: twice without
faults, and once with kills. Report the first step at which the runs differ, and the likely cause. The script writes its
usual files, so give it a scratch output directory."""
COMMAND = "paramserver rehearse -n 2 -- python train.py"
EPILOG = f"example:\n  {COMMAND}\n"
SCRIPT_FLAGS = (
    Flag("--workers", "number of workers that run the script", flags.integer(1, 64), 1, "N", short="-n"),
    Flag("--restart-together", "as for launch; needed for Run with several workers"),
    Flag("--process-group", "as for launch"),
)
FLAGS = (*SCRIPT_FLAGS, Flag("--steps", "stop each run after this many steps", flags.integer(4, 10_000), 12, "N"))

Items = set[tuple[str, str]]

_HINTS = (rehearsal.RANDOM, rehearsal.VALUE)
"""These kinds may explain a difference, but may also differ harmlessly, as the number of the first step does."""
_CAUSES = {
    rehearsal.UNTRACKED: "{} started from the beginning; pass it to track() or Run",
    rehearsal.HYPERPARAMETERS: "the learning rate or another setting depends on state that is not tracked",
    rehearsal.RANDOM: "the random state of {} is not restored; call track(), and draw each batch within its step",
    rehearsal.TENSOR: "the batch or the loss depends on state that is not tracked, such as an iterator or a counter",
    rehearsal.TRACKED: "the state of {} is restored incompletely, or is computed from an untracked value",
}
_LOG_LINES = 30


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "rehearse")
    print("warning: the script runs three times, and writes its usual checkpoints and logs", file=sys.stderr)
    first = _launch(values, "run 1 of 3, without faults", [])
    kills = _kills(first)
    second = _launch(values, "run 2 of 3, without faults", [])
    if first.keys() != second.keys():
        raise CommandError(
            "two runs without faults made different steps, or used different model names",
            "use a fixed name, and keep the script from loading an earlier run's checkpoint",
        )
    unsteady: Items = set()
    for key, items in _differences(first, second):
        if tensors := {one for one in items if one[0] == rehearsal.TENSOR}:
            where = f"{first[key].where}, in {_named(tensors)}"
            print(f"The script is not deterministic: two runs without faults differ {where}")
            print("Likely cause: a generator has no seed, or PyTorch needs use_deterministic_algorithms(True)")
            return codes.CHECK_FAILED
        unsteady |= items
    if ignored := {one for one in unsteady if one[0] not in _HINTS}:
        print(f"Not compared, because they differ even without faults: {_named(ignored)}")
    steps, ranks = (", ".join(str(one[at]) for one in kills) for at in (0, 1))
    title = f"run 3 of 3, with kills at steps {steps}" + f" (ranks {ranks})" * (values["workers"] > 1)
    return _report(first, _launch(values, title, kills), unsteady)


def script_of(values: flags.Values) -> Script:
    return Script(values.command, values["workers"], tuple(one.name for one in SCRIPT_FLAGS[1:] if values[one.key]))


def _launch(values: flags.Values, title: str, kills: list[tuple[int, int, bool]]) -> Trace:
    print(title, flush=True)
    with tempfile.TemporaryDirectory(prefix="paramserver-rehearsal-") as directory, tempfile.TemporaryFile() as log:
        own = "--cold-restarts", "--local-servers", f"{directory}/servers", "--max-restarts", str(len(kills))
        environment = os.environ | {rehearsal.VARIABLE: json.dumps(Plan(directory, values["steps"], kills))}
        environment.pop("PARAMSERVER_STORAGE", None)  # The rehearsal would otherwise continue the real run.
        with subprocess.Popen(script_of(values).launch(*own), env=environment, stdout=log, stderr=log) as job:
            try:
                job.wait()
            finally:
                job.terminate()
                job.wait()
        if job.returncode:
            log.seek(0)
            # The first lines name the temporary servers and their logs, which are about to be deleted.
            output = re.split("servers are ready: .*\n", log.read().decode(errors="replace"), maxsplit=1)[-1]
            print(*output.splitlines()[-_LOG_LINES:], sep="\n", file=sys.stderr)
            when = "after a restart" if kills else "without any fault"
            raise CommandError(f"the script fails {when}, with exit code {job.returncode}", "see its output above")
        recording = Recording(Path(directory), {})
        if len({one.step for one in recording.read()}) < 4 and not kills:
            raise CommandError(recording.too_short(), "a rehearsal needs at least 4 steps")
        return recording.trace


def _kills(trace: Trace) -> list[tuple[int, int, bool]]:
    """Kill the last rank after an update, rank 0 before an update, and rank 0 at the start of the second epoch."""
    epochs = {key[0]: trace[key].epoch for key in sorted(trace)}
    steps = list(epochs)
    later = [step for step in steps[:-1] if epochs[step] > epochs[steps[0]]]
    kills = dict.fromkeys(later[:1], (0, False))
    kills |= {steps[len(steps) // 4]: (max(key[1] for key in trace), False), steps[len(steps) * 2 // 3]: (0, True)}
    return [(step, *kills[step]) for step in sorted(kills)]


def _differences(one: Trace, other: Trace) -> list[tuple[tuple[int, int, str], Items]]:
    def items(left: Observation, right: Observation) -> Items:
        found = ((kind, name, value) for kind, named in left.digests.items() for name, value in named.items())
        return {(kind, name) for kind, name, value in found if right.digests[kind].get(name, value) != value}

    return [(key, items(one[key], other[key])) for key in sorted(one.keys() & other.keys())]


def _report(expected: Trace, found: Trace, unsteady: Items) -> int:
    variables: Items = set()
    for key, items in _differences(expected, found):
        items -= unsteady
        variables |= {one for one in items if one[0] == rehearsal.VALUE}
        if wrong := {one for one in items if one[0] not in _HINTS}:
            kind = next(kind for kind in _CAUSES if kind in dict(items))
            print(f"The script resumes wrongly: the run with kills differs {found[key].where}, in {_named(wrong)}")
            print("Likely cause:", _CAUSES[kind].format(", ".join(sorted(one[1] for one in items if one[0] == kind))))
            if variables:
                print(f"These differ too, so put them into a dict for track() or Run: {_named(variables)}")
            return codes.CHECK_FAILED
    # A rank can be killed after the servers have applied a step that it has not recorded, so compare only the ends.
    if (last := max(found, default=(0,))[0]) != max(expected)[0]:
        print(f"The script resumes wrongly: the run with kills ends at step {last}, not {max(expected)[0]}")
        print("Likely cause: the loop does not start at the restored step; use steps() or epochs()")
        return codes.CHECK_FAILED
    print(f"The runs agree up to step {last}.")
    if variables:
        print(f"These differ after a restart, so track them if they matter later: {_named(variables)}")
    return codes.OK


def _named(items: Items) -> str:
    return listed((" ".join(one) for one in sorted(items, key=lambda one: (one[0] == rehearsal.TENSOR, one))), ", ")
