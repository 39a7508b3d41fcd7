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
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Values, floats
from paramserver.worker.environment import SERVERS
from paramserver.worker.errors import FailedPrecondition

_POLL_S = 0.05

adapted: set[str] = set()
"""The models whose steps an adapter records, so that their handles must not."""


def mark(fact: str) -> None:
    if plan := rehearsal.current():
        Path(plan.directory, fact).touch()


def connecting(addresses: Iterable[str]) -> None:
    if rehearsal.current() and not set(addresses) <= set(os.environ.get(SERVERS, "").split(",")):
        raise FailedPrecondition("a rehearsal must not train on the script's own servers", "omit the addresses")
    mark(rehearsal.CONNECTED)


def cannot_rehearse() -> FailedPrecondition:
    return FailedPrecondition(f"cannot rehearse: {rehearsal.WHY_INEXACT}", "use `paramserver chaos run`")


class StepProbe:
    def __init__(self, plan: rehearsal.Plan, model: str) -> None:
        self.plan = plan
        self._model, self._directory, self._rank = model, Path(plan.directory), int(os.environ["RANK"])
        self._file = self._directory / f"{self._rank}-{digest([model.encode()]).hex()}.steps"

    @classmethod
    def if_rehearsing(cls, model: str) -> Self | None:
        return cls(plan, model) if (plan := rehearsal.current()) else None

    def digests_of(self, layout: Layout, weights: Values) -> dict[str, str]:
        """Hash the weights as they were received, because the script's own arrays may be on a GPU.

        A rehearsal names each tensor that differs. A chaos run records far more steps, so it keeps one digest.
        """
        flat = floats(weights)
        parts = {one.name: flat[layout.tensor_slice(at)].data for at, one in enumerate(layout.spec.tensors)}
        if self.plan.steps is None:
            return {"values": digest(parts.values()).hex()}
        return {name: digest([part]).hex() for name, part in parts.items()}

    def write(self, step: int, epoch: int, digests: dict[str, dict[str, str]], ranks: int | None = None) -> None:
        """Record the state after `step` steps. Exit when the model's `ranks` have recorded the plan's last step."""
        found = rehearsal.Observation(step, self._rank, self._model, epoch, digests, time.monotonic(), os.getpgrp())
        with self._file.open("a+") as file:
            file.write(json.dumps(found) + "\n")
            file.seek(0)
            if self.plan.steps is None or step - json.loads(file.readline())[0] + 1 < self.plan.steps:
                return
        (self._directory / f"{self._rank}.done").touch()
        workers = int(os.environ["WORLD_SIZE"])
        while len(list(self._directory.glob("*.done"))) < min(workers, ranks or workers):
            time.sleep(_POLL_S)
        os._exit(0)  # The code after the loop must not save a barely trained model.

    def kills_in(self, step: int) -> bool:
        return any(one[0] == step for one in self.plan.kills)

    def reach(self, step: int, *, before_update: bool = False) -> None:
        """Kill this process once if the plan names this point, or an earlier point of the step."""
        for planned, rank, before in self.plan.kills:
            if (planned, rank) == (step, self._rank) and before >= before_update:
                with contextlib.suppress(FileExistsError):
                    (self._directory / f"{step}.killed").touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
