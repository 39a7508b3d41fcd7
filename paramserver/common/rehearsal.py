"""Defines what `paramserver rehearse` or `chaos run` and the processes of a user's script tell each other.

Both commands are called a *rehearsal* here. The processes report through files in the agenda's directory.

A script can set any address, so a client recognizes the rehearsal's cluster by its ID, and rejects every other cluster.
Redirecting its connections instead would let a script that reads another job's weights silently read nothing. A network
namespace would need privileges, and would keep the script from downloading its data.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

VARIABLE = "PARAMSERVER_REHEARSAL"
"""The environment variable that holds the `Agenda` as JSON."""
OPTION = "paramserver_rehearsal"
"""The rehearsal's own launcher has this `-X` option of Python, which also holds the `Agenda`."""

TENSOR, TRACKED, HYPERPARAMETERS = "tensor", "tracked object", "hyperparameters of"
UNTRACKED, RANDOM, VALUE = "untracked object", "random state of", "variable"
CONNECTED, INEXACT = "connected", "inexact"
"""A worker creates these files when it connects, and when it opens a model to which `WHY_INEXACT` applies."""
WHY_INEXACT = "faults change the result of elastic or asynchronous training, and of training with error feedback"
REJECTED = "rejected"
"""This file has a line for each action that the rehearsal has rejected."""
UNTRACKED_NAMES, LIMITS = "untracked", "limits"
"""These files have a line for each warning of a PyTorch worker about its loop. The first names variables that a restart
would reset. The second gives the reason why a restart cannot repeat an iteration exactly.
"""
EXITS = "exits"
"""The launcher appends an `Exit` to this file when a worker finishes, and when a worker's failure causes a restart."""
FULL_SPEED = "full-speed"
"""The command creates this file to end the `Stretch`."""


class Stretch(NamedTuple):
    """Delays the steps of a short script, so that it lasts as long as the faults."""

    last_steps: dict[str, int]
    """The step at which each model ends."""
    seconds: float
    """Each step is delayed by this time, divided by the number of steps that remain."""


class Agenda(NamedTuple):
    directory: str
    """Each worker appends one `Observation` per step to a JSON-lines file in this directory."""
    steps: int | None
    """None in a chaos run, which stops the workers itself and compares only their weights."""
    kills: Sequence[tuple[int, int, bool]]
    """Each kill's step, its rank, and whether it happens before the update instead of after it."""
    cluster: str
    """The hexadecimal ID of the only cluster that the script may use."""
    stretch: Stretch | None = None


class Observation(NamedTuple):
    step: int
    """The number of completed steps."""
    rank: int
    model: str
    epoch: int
    digests: dict[str, dict[str, str]]
    """The digest of each item, by its kind and its name."""
    time_s: float
    process_group: int
    stored_step: int = 0
    """The step that is known to be stored. A restarted worker must not record an earlier one."""
    pauses: Sequence[tuple[float, float]] = ()
    """The periods since this process's previous observation in which it did not wait for the servers."""

    @property
    def where(self) -> str:
        return f"after {self.step} step{'s' * (self.step != 1)} of {self.model!r} on rank {self.rank}"


class Exit(NamedTuple):
    rank: int
    code: int
    how: str


def current() -> Agenda | None:
    """Return the agenda of the rehearsal that this process belongs to, or None."""
    if not (text := os.environ.get(VARIABLE) or _agenda_of_launcher()):
        return None
    agenda = Agenda(*json.loads(text))
    return agenda._replace(stretch=Stretch(*agenda.stretch) if agenda.stretch else None)


@cache
def _agenda_of_launcher() -> str:
    """Find the agenda in an ancestor's command line, because a script may have cleared its environment."""
    prefix, pid = f"-X{OPTION}=".encode(), os.getppid()
    with contextlib.suppress(OSError, ValueError, IndexError):
        while pid > 1:
            for word in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:2]:
                if word.startswith(prefix):
                    return word.removeprefix(prefix).decode()
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return ""


def append(file: str, record: object) -> None:
    """In a rehearsal, append a line of JSON to one of its files."""
    if agenda := current():
        with Path(agenda.directory, file).open("a") as lines:
            lines.write(json.dumps(record) + "\n")


def rejected(cause: str, hint: str) -> tuple[str, str]:
    """Record and return the cause and the hint of an error. The command then stops, even if the script catches it."""
    append(REJECTED, f"{cause}; {hint}")
    return cause, hint


def other_cluster(cluster: bytes, addresses: Iterable[str]) -> tuple[str, str] | None:
    """Return the cause and the hint of an error if a rehearsal forbids this cluster (F4 own-cluster-only)."""
    if (agenda := current()) is None or cluster.hex() == agenda.cluster:
        return None
    return rejected(
        f"the script connects to its own servers at {','.join(addresses)}, which a fault test must not change",
        "call connect() without addresses, and set PARAMSERVER_SERVERS only if it is not set yet",
    )
