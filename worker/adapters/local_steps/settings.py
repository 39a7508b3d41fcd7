"""Holds and validates the options of DiLoCo."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from paramserver.errors import InvalidArgument
from paramserver.model.spec import WEIGHT_MAX
from paramserver.numerics.optimizers import EXPECTED, OptimizerSpec, momentum
from paramserver.worker.types.spec import check_name, rounds

LATE = ("drop", "carry")
USUAL_OUTER = momentum(0.7, 0.9, nesterov=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class DiLoCoSettings:
    """The arguments of `paramserver.torch.DiLoCo`, which documents them. Raises InvalidArgument."""

    name: str
    sync_every: int
    outer: OptimizerSpec
    codec: str
    fragments: int
    delay: int
    alpha: float
    min_workers: int
    grace: float | None
    weight: int | None
    late: str
    timeout: float | None
    options: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        check_name("name", self.name)
        for option, value, least, most in (
            ("sync_every", self.sync_every, 1, WEIGHT_MAX),
            ("fragments", self.fragments, 1, self.sync_every),
            ("delay", self.delay, 0, self.sync_every - 1 if isinstance(self.sync_every, int) else 0),
            ("weight", 1 if self.weight is None else self.weight, 1, WEIGHT_MAX),
        ):
            if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
                raise InvalidArgument(f"{option} {value!r}", f"expected an integer from {least} to {most}")
        if isinstance(self.alpha, bool) or not isinstance(self.alpha, int | float) or not 0 <= self.alpha <= 1:
            raise InvalidArgument(f"alpha {self.alpha!r}", "expected a number from 0 to 1")
        if self.late not in LATE:
            raise InvalidArgument(f"late {self.late!r}", f"expected one of {', '.join(map(repr, LATE))}")
        if not isinstance(self.outer, OptimizerSpec):
            raise InvalidArgument(f"outer {type(self.outer).__name__}", f"expected {EXPECTED}")
        if self.options.get("change"):
            raise InvalidArgument("DiLoCo does not support change=", "start a new run from the trained weights")
        rounds(min_workers=self.min_workers, grace=self.grace)

    def slot(self, turn: int) -> int:
        """Return the global step at which exchange number `turn` is due. Turns count from 0 across all fragments."""
        return (turn + 1) * self.sync_every // self.fragments
