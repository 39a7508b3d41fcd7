"""Builds the launcher's command for a user's script, and reads the steps that the script's workers record."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import NamedTuple

from paramserver.common.rehearsal import CONNECTED, Observation
from paramserver.lab.records import WholeLines

Trace = dict[tuple[int, int, str], Observation]
"""The first observation of each step, rank and model. A restarted worker may repeat a step."""


class Script(NamedTuple):
    command: tuple[str, ...]
    workers: int
    flags: tuple[str, ...] = ()

    def launch(self, *flags: str) -> list[str]:
        launcher = [sys.executable, "-m", "paramserver", "launch", "-n", str(self.workers)]
        return [*launcher, *self.flags, *flags, "--", *self.command]


class Recording:
    def __init__(self, directory: Path, trace: Trace) -> None:
        self.directory, self.trace = directory, trace
        self._files: dict[Path, WholeLines] = {}

    def read(self) -> list[Observation]:
        """Add the new steps to `trace`, and return them in the order of their completion."""
        found = []
        for file in self.directory.glob("*.steps"):
            for line in self._files.setdefault(file, WholeLines(file)).read().splitlines():
                with contextlib.suppress(ValueError):  # A kill can truncate a line.
                    found.append(Observation(*json.loads(line)))
        return [one for one in sorted(found, key=lambda one: one.time_s) if self.trace.setdefault(one[:3], one) is one]

    def too_short(self) -> str:
        """Describe a script that has exited before it could be checked."""
        if not (self.directory / CONNECTED).exists():
            return "the script never connected to the servers; call paramserver.connect() without addresses"
        return f"the script ended too early, after {len({key[0] for key in self.trace})} steps; let it train longer"
