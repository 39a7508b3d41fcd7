"""Runs in a worker of `paramserver rehearse` or `chaos run`: records each step, and kills the worker where planned."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Self

from paramserver.common import rehearsal
from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Values, floats
from paramserver.worker.concurrency.own_time import own_time

_POLL_S = 0.05
_DELAY_S_MAX = 2.0

adapted: set[str] = set()
"""The models whose steps an adapter records, so that their handles must not."""


def mark(fact: str) -> None:
    if agenda := rehearsal.current():
        Path(agenda.directory, fact).touch()


def connected(cluster: bytes, addresses: Iterable[str]) -> None:
    """In a rehearsal, raise FailedPrecondition for any cluster but its own. Call this before any other request."""
    if rejection := rehearsal.other_cluster(cluster, addresses):
        raise FailedPrecondition(*rejection)
    mark(rehearsal.CONNECTED)


def own_session_file(path: str | os.PathLike[str]) -> str | os.PathLike[str]:
    """In a rehearsal, replace the script's session file. The real job needs that file for its own cluster."""
    agenda = rehearsal.current()
    if agenda is None or Path(path).is_relative_to(agenda.directory):
        return path
    return Path(agenda.directory, f"{digest([os.fsencode(path)]).hex()}.session")


def cannot_rehearse() -> FailedPrecondition:
    cause = f"cannot rehearse: {rehearsal.WHY_INEXACT}"
    return FailedPrecondition(*rehearsal.rejected(cause, "use `paramserver chaos run`"))


class StepProbe:
    def __init__(self, agenda: rehearsal.Agenda, model: str) -> None:
        self.agenda = agenda
        self._model, self._directory, self._rank = model, Path(agenda.directory), int(os.environ.get("RANK", "0"))
        self._file = self._directory / f"{self._rank}-{digest([model.encode()]).hex()}.steps"
        self._written = 0

    @classmethod
    def if_rehearsing(cls, model: str) -> Self | None:
        return cls(agenda, model) if (agenda := rehearsal.current()) else None

    def digests_of(self, layout: Layout, weights: Values) -> dict[str, str]:
        """Hash the weights as they were received, because the script's own arrays may be on a GPU.

        A rehearsal names each tensor that differs. A chaos run records far more steps, so it keeps one digest.
        """
        flat = floats(weights)
        parts = {one.name: flat[layout.tensor_slice(at)].data for at, one in enumerate(layout.spec.tensors)}
        if self.agenda.steps is None:
            return {"values": digest(parts.values()).hex()}
        return {name: digest([part]).hex() for name, part in parts.items()}

    def write(
        self, step: int, stored_step: int, epoch: int, digests: dict[str, dict[str, str]], ranks: int | None = None
    ) -> None:
        """Record the state after `step` steps. Exit when the model's `ranks` have recorded the agenda's last step."""
        pauses = own_time.take_pauses() if self.agenda.steps is None else []
        found = rehearsal.Observation(
            step, self._rank, self._model, epoch, digests, time.monotonic(), os.getpgrp(), stored_step, pauses
        )
        self._written += 1
        with self._file.open("a+") as file:
            file.write(json.dumps(found) + "\n")
            file.seek(0)
            if self.agenda.steps is None or step - json.loads(file.readline())[0] + 1 < self.agenda.steps:
                return
        (self._directory / f"{self._rank}.done").touch()
        workers = int(os.environ.get("WORLD_SIZE", "1"))
        while len(list(self._directory.glob("*.done"))) < min(workers, ranks or workers):
            time.sleep(_POLL_S)
        os._exit(0)  # The code after the loop must not save a barely trained model.

    def delay(self, step: int) -> None:
        """Wait after `step` steps if the script would otherwise end before the faults. Call this on its own thread."""
        stretch = self.agenda.stretch
        if stretch and (left := stretch.last_steps.get(self._model, 0) - step) > 0:
            if not (self._directory / rehearsal.FULL_SPEED).exists():
                time.sleep(min(_DELAY_S_MAX, stretch.seconds / left))

    def needs_stored(self, step: int) -> bool:
        """Return whether a `Run` must store the step just recorded, because a restart from step 0 reveals nothing."""
        return self._written == 3 if self.agenda.steps is None else any(one[0] == step for one in self.agenda.kills)

    def reach(self, step: int, *, before_update: bool = False) -> None:
        """Kill this process once if the agenda names this point, or an earlier point of the step."""
        for due, rank, before in self.agenda.kills:
            if (due, rank) == (step, self._rank) and before >= before_update:
                with contextlib.suppress(FileExistsError):
                    (self._directory / f"{step}.killed").touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
