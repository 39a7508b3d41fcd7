"""Opens the model for a `torch.optim` optimizer, and reads the optimizer's hyperparameters for each step.

The model on the servers has the same parameter groups as the optimizer. Every step sends the current hyperparameters of
each group. `ungrouped.py` handles a model without parameter groups.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument, SpecMismatch
from paramserver.numerics.optimizers import OptimizerSpec, Replace
from paramserver.worker.adapters.pytorch.common.connection import once_free
from paramserver.worker.adapters.pytorch.optimizer.hyperparameters import Hyperparameters
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model
from paramserver.worker.transport.retry import DefaultTimeout

RESTART_TIMEOUT_S = DefaultTimeout(600.0)
"""The default timeout for a `torch.optim` optimizer. It is long because a step may wait for a worker to restart."""


class OptimizerSettings:
    """Adapts the script's optimizer to a model with parameter groups."""

    UNUSED: tuple[str, ...] = ("error", "zeros", "skip")
    DEFAULT_UNUSED = "skip"
    TIMEOUT_S = RESTART_TIMEOUT_S

    def __init__(self, owner: torch.optim.Optimizer, optimizer: Any, unused: str | None) -> None:
        """Validate the optimizer and the `unused` option.

        Args:
            owner: The optimizer whose `param_groups` the script and its scheduler change.
            optimizer: The optimizer that the script passed.
            unused: How to treat a parameter without a gradient, as in `DistributedOptimizer`.

        Raises:
            InvalidArgument: The optimizer is not supported, or `unused` is invalid.
        """
        self.owner = owner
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
    def members(self) -> list[torch.optim.Optimizer]:
        """The script's original optimizers. A model without parameter groups has none."""
        return [self.optimizer] if self.grouped else []

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        groups: list[dict[str, Any]] = self.owner.param_groups
        return groups

    def open_model(self, client: Client, open_with: Callable[..., Model], weights: ModuleWeights) -> Model:
        """Open or create the model by calling `open_with`.

        `open_with` takes the spec of the existing model, if that is known, and keyword options for `Client.model`.
        """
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
        # The model may have been created with different hyperparameters. That is harmless, because every step sends the
        # current hyperparameters. Retry with the values that the model was created with.
        return once_free(lambda: open_with(found, optimizer=found.optimizer, param_groups=found.param_groups))

    def parameters(self) -> list[Any]:
        """Return the `params` argument for the constructor of `torch.optim.Optimizer`."""
        return list(self.optimizer.param_groups)

    def defaults(self) -> dict[str, Any]:
        """Return the `defaults` argument for the constructor of `torch.optim.Optimizer`."""
        return self.optimizer.defaults

    def current(self) -> Any:
        """Return the current hyperparameters, in a form that callers can compare to detect a change."""
        assert self.hyperparameters is not None
        return self.hyperparameters.read(self.param_groups)

    def for_step(self, *, replaying: bool) -> list[OptimizerSpec] | None:
        """Return the hyperparameters to send with the step."""
        groups: list[OptimizerSpec] = self.current()
        return groups

    def check_missing(self, names: list[str]) -> None:
        """Raise InvalidArgument if these parameters, which have no gradient, are required to have one."""
        if names and self.unused == "error":
            cause = listed(f"tensor {name!r}: expected a gradient, received none" for name in names)
            raise InvalidArgument(cause, "use it in the loss, or pass unused='zeros' to give it a zero gradient")

    def check(self) -> None:
        """Raise FailedPrecondition for a change that the model cannot support. This runs before each step is sent."""


def other_place(mismatch: SpecMismatch, place: str, remedy: str) -> SpecMismatch:
    """Return the error for a script and a model that disagree on where the optimizer runs (servers or workers)."""
    assert mismatch.found is not None
    return SpecMismatch(
        f"the optimizer of model {mismatch.found.name!r} runs on {place}, but this script's optimizer does not",
        f"use the same optimizer on every rank and after a restart ({remedy}), or a new model name",
        found=mismatch.found,
        asked=mismatch.asked,
    )
