"""Translates between `torch.optim` optimizers and the optimizers that the servers implement."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch

from paramserver.common.listing import either
from paramserver.errors import InvalidArgument
from paramserver.numerics.optimizers import OPTIMIZERS, OptimizerSpec
from paramserver.numerics.optimizers.interface import decimal
from paramserver.worker.adapters.pytorch.common import internals

USE_WORKERS = (
    "with one process per rank, any optimizer runs on the workers (update_on=), and DiLoCo takes any optimizer"
)
USE_ADAM = "Adam updates a paramserver.torch.Embedding as SparseAdam does"
GROUPS_CACHED = 256


@dataclass(frozen=True, slots=True)
class _Translation:
    """Describes how one `torch.optim` class maps to an optimizer on the servers."""

    kind: str
    """The name of the matching optimizer on the servers."""
    unsupported: Mapping[str, Any] = field(default_factory=dict)
    """Maps each option that the servers do not implement to the only value that is accepted for it."""


_TRANSLATIONS: dict[type[torch.optim.Optimizer], _Translation] = {
    # SGD always maps to the momentum optimizer, because a scheduler may set a nonzero momentum later.
    torch.optim.SGD: _Translation("momentum", {"dampening": 0}),
    torch.optim.Adam: _Translation("adam", {"amsgrad": False}),
    torch.optim.AdamW: _Translation("adamw", {"amsgrad": False}),
    torch.optim.Adagrad: _Translation("adagrad"),
    torch.optim.RMSprop: _Translation("rmsprop", {"centered": False}),
}
_NEVER = {"maximize": False, "differentiable": False}
_TORCH_NAMES = {"learning_rate": "lr", "epsilon": "eps"}


class Hyperparameters:
    """Converts the parameter groups of one PyTorch optimizer to `OptimizerSpec` values."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        """Choose the matching server optimizer. Raises InvalidArgument if the servers cannot run `optimizer`."""
        self._name = type(optimizer).__name__
        translation = _TRANSLATIONS.get(type(optimizer))
        check_not_wrapped(optimizer)
        if translation is None:
            supported = either(kind.__name__ for kind in _TRANSLATIONS)
            sparse = isinstance(optimizer, torch.optim.SparseAdam)
            raise InvalidArgument(
                f"optimizer {type(optimizer).__module__}.{self._name} is not supported",
                f"the servers run {supported} of torch.optim; {USE_ADAM if sparse else USE_WORKERS}",
            )
        if internals.step_hooks(optimizer):
            raise InvalidArgument(
                f"optimizer {self._name} has step hooks, which would never run",
                "register them on the DistributedOptimizer",
            )
        kind, self._unsupported = translation.kind, {**_NEVER, **translation.unsupported}
        if kind in ("adam", "adamw"):
            decoupled = bool(optimizer.param_groups[0].get("decoupled_weight_decay", kind == "adamw"))
            kind, self._unsupported["decoupled_weight_decay"] = "adamw" if decoupled else "adam", decoupled
        of = OPTIMIZERS[kind].of
        self._fields = fields = tuple(OPTIMIZERS[kind].examples()[0].numbers())
        # Cache the specs, because each step reads every group several times.
        self._spec = functools.lru_cache(GROUPS_CACHED)(lambda *values: of(dict(zip(fields, values, strict=True))))

    def read(self, groups: Iterable[Mapping[str, Any]]) -> list[OptimizerSpec]:
        """Return the current hyperparameters of each group. Raises InvalidArgument for an unsupported option."""
        return [self._read(group) for group in groups]

    def _read(self, group: Mapping[str, Any]) -> OptimizerSpec:
        for option, allowed in self._unsupported.items():
            if group.get(option, allowed) != allowed:
                raise InvalidArgument(f"{self._name}({option}={group[option]}) is not supported", USE_WORKERS)
        values = {**group, **dict(zip(("beta1", "beta2"), group.get("betas", ()), strict=False))}
        return self._spec(*(float(values[_TORCH_NAMES.get(name, name)]) for name in self._fields))


def lacked_by_servers(optimizer: torch.optim.Optimizer) -> str | None:
    """Return the name of the optimizer or option that the servers do not support, or None if they can run it."""
    name, translation = type(optimizer).__name__, _TRANSLATIONS.get(type(optimizer))
    if translation is None:
        return name
    for group in optimizer.param_groups:
        for option, allowed in {**_NEVER, **translation.unsupported}.items():
            if group.get(option, allowed) != allowed:
                return f"{name}({option}={group[option]})"
    mixed = len({bool(group.get("decoupled_weight_decay")) for group in optimizer.param_groups}) > 1
    return f"{name} with two kinds of weight decay" if mixed else None


def check_not_wrapped(optimizer: object) -> None:
    """Raise InvalidArgument if Accelerate or Lightning has already wrapped the optimizer.

    Their wrapper must go around the `DistributedOptimizer`, not inside it.
    """
    inner = getattr(optimizer, "optimizer", None)
    modules = {kind.__module__.partition(".")[0] for kind in type(optimizer).__mro__}
    if isinstance(inner, torch.optim.Optimizer) and modules & {"accelerate", "lightning", "pytorch_lightning"}:
        raise InvalidArgument(
            f"optimizer {type(optimizer).__name__} is a wrapper around another optimizer",
            "create the DistributedOptimizer first, and pass it to accelerator.prepare()",
        )


def to_torch(spec: OptimizerSpec, groups: Iterable[Any]) -> torch.optim.Optimizer:
    """Create the PyTorch optimizer that has the same algorithm and hyperparameters as `spec`."""
    kind = "momentum" if spec.kind == "sgd" else spec.kind
    make = next(make for make, translation in _TRANSLATIONS.items() if translation.kind == kind)
    options: dict[str, Any] = {
        _TORCH_NAMES.get(name, name): value if isinstance(value, bool) else decimal(value)
        for name, value in spec.numbers().items()
    }
    if "beta1" in options:
        options["betas"] = options.pop("beta1"), options.pop("beta2")
    return make(groups, **options)
