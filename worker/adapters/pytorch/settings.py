"""What the servers' optimizer needs from an optimizer of `torch.optim`: its model has parameter groups, and every step
carries their hyperparameters. `ungrouped.py` is the counterpart for a model without parameter groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from paramserver.numerics.optimizers import OptimizerSpec, Replace
from paramserver.worker.adapters.pytorch.connection import once_free
from paramserver.worker.adapters.pytorch.hyperparameters import Hyperparameters
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model
from paramserver.worker.errors import InvalidArgument, SpecMismatch

RESTART_TIMEOUT_S = 600.0
"""The default timeout with an optimizer of `torch.optim`. A step must outlast the restart of another worker."""


class OptimizerSettings:
    UNUSED: tuple[str, ...] = ("error", "zeros", "skip")
    DEFAULT_UNUSED = "skip"
    TIMEOUT_S = RESTART_TIMEOUT_S

    def __init__(self, owner: torch.optim.Optimizer, optimizer: Any, unused: str | None) -> None:
        """Raises InvalidArgument.

        Args:
            owner: The optimizer whose `param_groups` the script and its scheduler change.
            optimizer: The optimizer that the script passed.
            unused: As in `DistributedOptimizer`.
        """
        self._owner = owner
        self.optimizer = optimizer
        self.hyperparameters = self._translate(optimizer)
        self.unused = unused or self.DEFAULT_UNUSED
        if self.unused not in self.UNUSED:
            raise InvalidArgument(f"unused {unused!r}", f"expected one of {', '.join(map(repr, self.UNUSED))}")

    def _translate(self, optimizer: Any) -> Hyperparameters | None:
        return None if isinstance(optimizer, OptimizerSpec) else Hyperparameters(optimizer)

    @property
    def grouped(self) -> bool:
        return self.hyperparameters is not None

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        groups: list[dict[str, Any]] = self._owner.param_groups
        return groups

    def open_model(self, client: Client, open_with: Callable[..., Model], weights: ModuleWeights) -> Model:
        """`open_with` takes the spec of the existing model, if it is known, and further options of `Client.model`."""
        assert self.hyperparameters is not None
        groups = self.hyperparameters.read(self.optimizer.param_groups)
        try:
            return once_free(lambda: open_with(optimizer=groups[0], param_groups=groups))
        except SpecMismatch as mismatch:
            found = mismatch.found
            if found is not None and isinstance(found.optimizer, Replace):
                raise other_place(mismatch, "the workers", "update_on='workers'") from None
            if found is None or len(found.param_groups) != len(groups) or found.optimizer.kind != groups[0].kind:
                raise
        # Every step carries its hyperparameters, so those that the model was created with do not matter.
        return once_free(lambda: open_with(found, optimizer=found.optimizer, param_groups=found.param_groups))

    def parameters(self) -> list[Any]:
        """The first argument for `torch.optim.Optimizer`."""
        return list(self.optimizer.param_groups)

    def defaults(self) -> dict[str, Any]:
        """The second argument for `torch.optim.Optimizer`."""
        return self.optimizer.defaults

    def current(self) -> Any:
        """A value that changes with the hyperparameters."""
        assert self.hyperparameters is not None
        return self.hyperparameters.read(self.param_groups)

    def for_step(self, *, replaying: bool) -> list[OptimizerSpec] | None:
        """The hyperparameters that the step carries."""
        groups: list[OptimizerSpec] = self.current()
        return groups

    def check(self) -> None:
        """Called before a step is submitted. Raises FailedPrecondition for a change that the model cannot follow."""


def other_place(mismatch: SpecMismatch, place: str, remedy: str) -> SpecMismatch:
    """The error for a model whose optimizer runs elsewhere than this script's."""
    assert mismatch.found is not None
    return SpecMismatch(
        f"the optimizer of model {mismatch.found.name!r} runs on {place}, and this script's does not",
        f"use the same optimizer on every rank and after a restart ({remedy}), or a new model name",
        found=mismatch.found,
        asked=mismatch.asked,
    )
