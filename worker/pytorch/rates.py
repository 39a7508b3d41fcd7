"""The learning rate of a model without parameter groups, which changes through group 0 (S11 rate-by-step)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.wire.spec import Mode
from paramserver.worker.client import Client
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.model import Model


class Rate:
    def __init__(self, client: Client, model: Model, timeout: float | None) -> None:
        self._client = client
        self._model = model
        self._timeout = timeout
        self._told = _rate_at(model._engine.model, model.step)
        self._fixed = model.spec.optimizer.in_torch()

    def defaults(self) -> dict[str, Any]:
        """The values of the optimizer's only parameter group."""
        defaults = {"lr": self._told, **self._fixed}
        if self._model.step:
            # A scheduler that continues (last_epoch=) begins from this. So does a new one, which otherwise uses lr.
            defaults["initial_lr"] = self._model.spec.optimizer.learning_rate
        return defaults

    def tell(self, group: Mapping[str, Any]) -> None:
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
