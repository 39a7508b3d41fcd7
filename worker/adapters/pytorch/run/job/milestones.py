"""Collects the names that a script gives to the version of its current step (J12 kept-versions)."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch

from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.publish.runs.history import BEST
from paramserver.worker.publish.runs.writer import RunWriter
from paramserver.worker.types.spec import check_name


class Milestones:
    """The requests of `Run.keep` and `Run.keep_best` since the last version."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self._metric, self._sign = math.nan, 1
        self._hooks: list[Any] = []

    def add(self, name: str) -> None:
        check_name("name", name)
        if name.isdecimal() or name == BEST:
            raise InvalidArgument(f"{name!r} cannot name a milestone", f"use a name that is not a number or {BEST!r}")
        self.names += [name] * (name not in self.names)

    def add_metric(self, value: float, mode: str) -> None:
        if mode not in ("min", "max"):
            raise InvalidArgument(f"mode={mode!r}", 'expected "min" or "max"')
        self._metric, self._sign = float(value), 1 if mode == "min" else -1
        self.names += [BEST] * (BEST not in self.names)

    def forbid_steps(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        def stepped(*_: object) -> None:
            raise FailedPrecondition(
                "an optimizer steps after keep() or keep_best(), so the kept version would have other weights",
                "evaluate and call them after the last optimizer step of an iteration",
            )

        self._hooks += [one.register_step_pre_hook(stepped) for one in optimizers]

    def clear(self) -> list[str]:
        while self._hooks:
            self._hooks.pop().remove()
        names, self.names = self.names, []
        return names

    def take(self, group: WorkerGroup, writer: RunWriter) -> tuple[list[str], float | None]:
        """Return the names for the current version, and its metric. Rank 0's metric counts."""
        names = self.clear()
        if len({tuple(one) for one in group.collect(lambda: names)}) > 1:
            raise FailedPrecondition("only some ranks called keep() or keep_best()", "call them on every rank")

        def improved() -> float | None:
            best = next((one.metric for one in writer.kept.versions if one.metric is not None), self._sign * math.inf)
            return self._metric if -math.inf < self._sign * self._metric < self._sign * best else None

        metric = group.decide(improved) if BEST in names else None
        return [one for one in names if one != BEST or metric is not None], metric
