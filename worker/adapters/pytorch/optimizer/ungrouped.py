"""Handles a model without parameter groups.

`DistributedOptimizer` creates such a model if it gets named parameters and a paramserver optimizer, such as
`paramserver.sgd`. The steps of this model do not carry hyperparameters. Only the learning rate can change, and each
change is a separate request to the servers' metadata Raft group (S11 rate-by-step). Parameters that are frozen when the
optimizer is created must stay frozen.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from paramserver.errors import FailedPrecondition
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.transport.retry import TIMEOUT_S


class Ungrouped(OptimizerSettings):
    """Presents a paramserver optimizer to the script as a PyTorch optimizer with one parameter group."""

    UNUSED = ("error", "zeros")
    DEFAULT_UNUSED = "error"
    TIMEOUT_S = TIMEOUT_S

    def __init__(
        self, owner: torch.optim.Optimizer, optimizer: OptimizerSpec, unused: str | None, timeout: float | None
    ) -> None:
        super().__init__(owner, optimizer, unused)
        self._timeout = timeout

    def open_model(self, client: Client, open_with: Callable[..., Model], weights: ModuleWeights) -> Model:
        self._client = client
        self._parameters = [*weights.parameters.values(), *weights.placeholders]
        self._frozen = {name: one for name, one in weights.parameters.items() if not one.requires_grad}
        self._model = model = open_with(optimizer=self.optimizer, frozen=list(self._frozen))
        self._fixed = model.spec.optimizer.in_torch()
        return model

    def parameters(self) -> list[Any]:
        return self._parameters

    def defaults(self) -> dict[str, Any]:
        """Return the hyperparameters of the only parameter group, with the servers' current learning rate."""
        self._told = _rate_at(steps_of(self._model).description, self._model.step)
        defaults = {"lr": self._told, **self._fixed}
        if self._model.step:
            # The model is being resumed, so `lr` may already have been changed. Provide `initial_lr` for schedulers. A
            # scheduler created with `last_epoch=` requires that key. Any other scheduler would start from the current
            # `lr` if the key were missing.
            defaults["initial_lr"] = self._model.spec.optimizer.learning_rate
        return defaults

    def current(self) -> Any:
        return self.param_groups[0]["lr"]

    def for_step(self, *, replaying: bool) -> None:
        if not replaying:
            self._tell(self.param_groups[0])

    def check(self) -> None:
        if unfrozen := [name for name, parameter in self._frozen.items() if parameter.requires_grad]:
            several = f" (and {len(unfrozen) - 1} more)" if len(unfrozen) > 1 else ""
            raise FailedPrecondition(
                f"tensor {unfrozen[0]!r}{several} was frozen when the optimizer was created, but now requires a "
                "gradient",
                "close this optimizer, create a new one with the same name, and compute the step again",
            )

    def _tell(self, group: Mapping[str, Any]) -> None:
        """Send the learning rate to the servers if it has changed.

        Only the lowest rank sends the rate, before it pushes its gradient. The servers cannot have applied any part of
        the step yet, so the entire step uses the new rate.
        """
        self._check_fixed(group)
        model, rate = self._model, float(group["lr"])
        if np.float32(rate) == np.float32(self._told) or (model.rank != 0 and not self._replaces_rank_0(rate)):
            return
        try:
            model.set_learning_rate(rate, from_step=model.step, timeout=self._timeout)
        except FailedPrecondition:
            # This rank pushed part of the step before a restart, so the step keeps its earlier rate. Let the servers
            # choose the first step for the new rate.
            model.set_learning_rate(rate, timeout=self._timeout)
        self._told = rate

    def _replaces_rank_0(self, rate: float) -> bool:
        """Return whether this rank must send the rate in place of rank 0.

        In elastic training, rank 0 may be absent. The lowest rank that is present then sends the rate, unless the
        servers already have it.
        """
        model = self._model
        if model.spec.mode is not Mode.ELASTIC:
            return False
        described = self._client.describe(model.name, timeout=self._timeout)
        if np.float32(_rate_at(described, model.step)) == np.float32(rate):
            self._told = rate
            return False
        return not any(one.held for one in described.ranks[: model.rank])

    def _check_fixed(self, group: Mapping[str, Any]) -> None:
        for name, value in self._fixed.items():
            found = group.get(name, value)  # A state dict from an earlier release has only the learning rate.
            if not np.array_equal(np.asarray(found, np.float32), np.asarray(value, np.float32)):
                raise FailedPrecondition(
                    f"{name} {found} in param_groups: expected {value}, because only the learning rate can change",
                    "pass an optimizer of torch.optim and the module, which lets every hyperparameter change; or give "
                    "OneCycleLR and CyclicLR cycle_momentum=False",
                )


def _rate_at(model: Description, step: int) -> float:
    rate, since = model.spec.optimizer.learning_rate, 0
    for first, value in model.rates:
        if since <= first <= step:
            rate, since = value, first
    return rate
