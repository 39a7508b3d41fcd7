"""Runs a user's script on a test's own cluster, and reads what its processes record."""

from __future__ import annotations

import contextlib
import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from paramserver.admin import status
from paramserver.common import rehearsal
from paramserver.common.listing import counted
from paramserver.common.rehearsal import Exit, Observation, Stretch
from paramserver.lab.cluster import Cluster
from paramserver.lab.records import WholeLines
from paramserver.processes.child import Child

RUN_DIRECTORY = "{run-dir}"
"""In the script's command, this stands for a new, empty directory in each run. A restart keeps the directory."""
HANG_S = 300.0
"""The default limit on the time between two steps. It is long, because it includes validations and checkpoints."""
START_S = 300.0
"""The first step may take at least this long, because a script first loads its data and compiles."""

Trace = dict[tuple[int, int, str], Observation]
"""The first observation of each step, rank and model. A restarted worker may repeat a step."""


class Script(NamedTuple):
    command: tuple[str, ...]
    workers: int
    flags: tuple[str, ...] = ()


def launcher_of(
    script: Script,
    cluster: Cluster,
    *flags: str,
    steps: int | None = None,
    kills: Sequence[tuple[int, int, bool]] = (),
    stretch: Stretch | None = None,
) -> Child:
    """Return the launcher, which is not started yet. All files of the run are in the cluster's directory."""
    own = cluster.folder.absolute()
    described = cluster.wait_for(lambda: status.cluster_of(cluster.addresses.values()), "the cluster's ID")
    agenda = json.dumps(rehearsal.Agenda(str(own), steps, kills, described.cluster.hex(), stretch))
    (output := own / "output").mkdir()
    command = [
        sys.executable,
        f"-X{rehearsal.OPTION}={agenda}",
        "-m",
        "paramserver",
        "launch",
        "-n",
        str(script.workers),
    ]
    command += ["--servers", cluster.endpoints, "--session-dir", str(own), "--log-dir", str(own), "--grace", "0"]
    command += [*script.flags, *flags, "--", *(word.replace(RUN_DIRECTORY, str(output)) for word in script.command)]
    environment = {rehearsal.VARIABLE: agenda, "PARAMSERVER_STORAGE": str(own / "runs"), "PARAMSERVER_ACCESS_TOKEN": ""}
    return Child("launcher", command, own / "launcher.log", environment=environment)


def hang(limit_s: float) -> str:
    return f"no step for {limit_s:g} s; if a step may take longer, raise --hang-timeout"


class Recording:
    """The records of one run of the script. `read` updates the attributes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.trace: Trace = {}
        self.history: list[Observation] = []
        """All observations, including repeated steps. Those of one rank are in the order of their completion."""
        self.exits: list[Exit] = []
        self.rejections: list[str] = []
        self.untracked: set[str] = set()
        """The variables that a restart would reset. Only the PyTorch adapters can tell."""
        self.limits: list[str] = []
        """Why a restart cannot repeat the loop's iterations exactly, according to `DistributedOptimizer`."""
        self._files: dict[Path, WholeLines] = {}

    def read(self) -> list[Observation]:
        """Return the new observations, in the order of their completion."""
        # A worker records its last step and its rejections before it exits, so read the exits first.
        self.exits += [Exit(*one) for one in self._new_lines(self.directory / rehearsal.EXITS)]
        self.rejections += self._new_lines(self.directory / rehearsal.REJECTED)
        self.untracked.update(*self._new_lines(self.directory / rehearsal.UNTRACKED_NAMES))
        self.limits = sorted({*self.limits, *self._new_lines(self.directory / rehearsal.LIMITS)})
        found = [Observation(*one) for file in self.directory.glob("*.steps") for one in self._new_lines(file)]
        found.sort(key=lambda one: one.time_s)
        for one in found:
            self.trace.setdefault(one[:3], one)
        self.history += found
        return found

    def _new_lines(self, file: Path) -> list[Any]:
        found = []
        for line in self._files.setdefault(file, WholeLines(file)).read().splitlines():
            with contextlib.suppress(ValueError):  # A kill can truncate a line.
                found.append(json.loads(line))
        return found

    @property
    def connected(self) -> bool:
        return (self.directory / rehearsal.CONNECTED).exists()

    @property
    def steps(self) -> int:
        """The number of steps of all models."""
        return len({(step, model) for step, _, model in self.trace})

    def rejection(self, script: Script) -> str:
        """Return why the script cannot be tested, or "" if nothing is known against it."""
        if self.rejections:
            return self.rejections[0]
        if any(self.directory.glob(f"{script.workers}-*.steps")):  # This rank is one too many.
            return "the script starts its own workers; pass the training script without torchrun, and set -n"
        return ""

    def log_of(self, rank: int) -> Path:
        return self.directory / f"rank{rank}.log"

    def output_of(self, rank: int) -> str:
        return self.log_of(rank).read_text(errors="replace")

    def last_error_of(self, rank: int) -> str:
        """Return the message of a worker's last Python exception, or else its last line."""
        output = self.output_of(rank)
        return (re.findall(r"Traceback .*\n(?: .*\n)+(.+)", output) or output.strip().splitlines() or ["no output"])[-1]

    def too_short(self, needed: str) -> str:
        """Describe a script that has exited before it could be checked."""
        if not self.connected:
            return "the script never connected to the servers; call paramserver.connect() without addresses"
        return f"the script ended too early, after {counted(self.steps, 'step')}; let it train for at least {needed}"
