"""The mode without parameter groups: an optimizer of paramserver, such as `paramserver.sgd`, with named parameters.

Its steps carry no hyperparameters. Only the learning rate can change, through the metadata group (S11 rate-by-step),
and the parameters that are frozen when the optimizer is created stay frozen.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.pytorch.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.transport.retry import TIMEOUT_S


class Ungrouped(OptimizerSettings):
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
        """The values of the optimizer's only parameter group. The rate in them is the one that the servers have."""
        self._told = _rate_at(steps_of(self._model).description, self._model.step)
        defaults = {"lr": self._told, **self._fixed}
        if self._model.step:
            # A scheduler that continues (last_epoch=) begins from this. So does a new one, which otherwise uses lr.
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
                f"tensor {unfrozen[0]!r}{several}: expected a frozen parameter, as it was when the optimizer was made, "
                "received one that requires a gradient",
                "close() this and make another optimizer of this name, which computes the step again",
            )

    def _tell(self, group: Mapping[str, Any]) -> None:
        """Send the learning rate if it has changed. The lowest rank does this before it pushes the step, so no block is
        past the step, and all of it uses the new rate."""
        self._check_fixed(group)
        model, rate = self._model, float(group["lr"])
        if np.float32(rate) == np.float32(self._told) or (model.rank != 0 and not self._replaces_rank_0(rate)):
            return
        try:
            model.set_learning_rate(rate, from_step=model.step, timeout=self._timeout)
        except FailedPrecondition:
            # Before a restart this rank had pushed a part of the step, which already uses the rate of then.
            model.set_learning_rate(rate, timeout=self._timeout)
        self._told = rate

    def _replaces_rank_0(self, rate: float) -> bool:
        """In elastic training: whether the servers lack this rate and no lower rank is there to send it."""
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
            found = group.get(name, value)  # a state dict of an earlier version has the learning rate alone
            if not np.array_equal(np.asarray(found, np.float32), np.asarray(value, np.float32)):
                raise FailedPrecondition(
                    f"{name} {found} in param_groups: expected {value}, which the model was created with and keeps",
                    "pass an optimizer of torch.optim and the module, which lets every hyperparameter change; or give "
                    "OneCycleLR and CyclicLR cycle_momentum=False",
                )


def _rate_at(model: Description, step: int) -> float:
    rate, since = model.spec.optimizer.learning_rate, 0
    for first, value in model.rates:
        if since <= first <= step:
            rate, since = value, first
    return rate
