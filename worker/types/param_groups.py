"""Validates the caller's parameter groups and per-step hyperparameters, and converts them to optimizer specs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from numbers import Real
from typing import Any, TypeAlias

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.plan import StepPlan
from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.device.caller import on_host_if_cupy

ParamGroups: TypeAlias = Sequence[Mapping[str, Any] | OptimizerSpec]
"""One entry per parameter group. All entries must have the same form.

The first form is `{"params": [names], hyperparameter: value, ...}`. The second is an optimizer, to which
`TensorSpec.group` refers by index.
"""
Hyperparameters: TypeAlias = Mapping[str, Any] | Sequence[Mapping[str, Any] | OptimizerSpec]
"""`{hyperparameter: value}` for all groups, or one such mapping per group."""

_RATE_NAMES = frozenset({"learning_rate", "lr"})


def grouped(
    tensors: tuple[TensorSpec, ...], optimizer: OptimizerSpec, param_groups: ParamGroups, buffers: Collection[str]
) -> tuple[tuple[TensorSpec, ...], tuple[OptimizerSpec, ...]]:
    """Assign tensors to groups, and move buffers to the end.

    Tensors that are not listed in any group are put into an additional group, which comes last.

    Raises:
        InvalidArgument: a name is unknown or used twice, or a hyperparameter is unknown.
    """
    if not isinstance(param_groups, Sequence) or isinstance(param_groups, str):
        raise InvalidArgument(f"param_groups {type(param_groups).__name__}", "expected a list of dictionaries")
    known = {tensor.name for tensor in tensors}
    buffer_names = set(_names("buffers", buffers, known))
    tensors = tuple(replace(one, buffer=True) if one.name in buffer_names else one for one in tensors)
    tensors = tuple(sorted(tensors, key=lambda tensor: tensor.buffer))
    groups = tuple(group for group in param_groups if isinstance(group, OptimizerSpec))
    if groups and len(groups) == len(param_groups):
        return tensors, groups
    assigned: dict[str, int] = {}
    groups = ()
    for index, group in enumerate(param_groups):
        field = f"param_groups[{index}]"
        if not isinstance(group, Mapping) or "params" not in group:
            raise InvalidArgument(f"{field} has no 'params'", "expected {'params': [names], 'weight_decay': 0.0, ...}")
        for name in _names(f"{field}['params']", group["params"], known):
            if name in buffer_names or assigned.setdefault(name, index) != index:
                raise InvalidArgument(f"{field}: tensor {name!r} is also a buffer or in another group")
        groups += (overridden(optimizer, {key: group[key] for key in group if key != "params"}, field),)
    rest = len(groups)
    tensors = tuple(one if one.buffer else replace(one, group=assigned.get(one.name, rest)) for one in tensors)
    return tensors, (*groups, optimizer) if not groups or any(one.group == rest for one in tensors) else groups


def _names(field: str, names: Any, known: Collection[str]) -> list[str]:
    found = list(names) if isinstance(names, Collection) and not isinstance(names, str) else None
    if found is None or not all(isinstance(name, str) for name in found):
        raise InvalidArgument(f"{field} is not a list of tensor names")
    if unknown := [name for name in found if name not in known]:
        raise InvalidArgument(f"{field}: the model has no tensor {listed(map(repr, unknown), ', ')}")
    return found


def overridden(optimizer: OptimizerSpec, values: Mapping[str, Any] | OptimizerSpec, field: str) -> OptimizerSpec:
    """Return the optimizer with some hyperparameters replaced. `lr` means `learning_rate`. Raises InvalidArgument."""
    if isinstance(values, OptimizerSpec) and type(values) is type(optimizer):
        return values
    if not isinstance(values, Mapping):
        raise InvalidArgument(f"{field} {values!r}", f"expected a dictionary of hyperparameters of {optimizer.kind}")
    numbers = optimizer.numbers()
    for key, value in values.items():
        name = "learning_rate" if key == "lr" else key
        if name not in numbers:
            raise InvalidArgument(f"{field}: {optimizer.kind} has no {key!r}", f"expected {', '.join(numbers)}")
        if not isinstance(value, Real) and getattr(value, "shape", None) != ():
            raise InvalidArgument(f"{field}: {key} is {value!r}", "expected a number")
        numbers[name] = float(on_host_if_cupy(value, key))
    return optimizer.of(numbers)


def plan_of(spec: ModelSpec, base: StepPlan, hyperparameters: Hyperparameters | None) -> StepPlan:
    """Return `base` with the hyperparameters for one step. Raises InvalidArgument, which lists any invalid ones."""
    if base.max_grad_norm is not None and spec.mode.asynchronous:
        raise InvalidArgument(
            f"max_grad_norm clips the mean gradient of all ranks, but model {spec.name!r} is asynchronous and has none",
            "pass clip_norm=, which clips each rank's own gradient",
        )
    if base.max_grad_norm is not None and spec.mode is Mode.ROUNDS:
        raise InvalidArgument(
            f"max_grad_norm clips the mean gradient of a step, but model {spec.name!r} trains in rounds",
            "pass clip_norm=, which clips each member's contribution",
        )
    if hyperparameters is None and not spec.param_groups:
        return base
    given = _per_group(spec, hyperparameters)
    groups, explicit = [], []
    for index, (own, (field, values)) in enumerate(zip(spec.groups, given, strict=True)):
        groups.append(_checked(overridden(own, values, field), field))
        names_rate = not isinstance(values, Mapping) or not _RATE_NAMES.isdisjoint(values)
        if names_rate and groups[index].learning_rate == own.learning_rate:
            explicit.append(index)
    if not (spec.param_groups or explicit) and groups == [spec.optimizer]:
        return base
    if problems := base.validate():
        raise InvalidArgument(listed(problems), "nothing was sent")
    return replace(base, groups=tuple(groups), explicit_rates=tuple(explicit))


def _checked(group: OptimizerSpec, field: str) -> OptimizerSpec:
    """Return the group, or raise InvalidArgument with `field` as the name of the argument that has set it."""
    if problems := group.validate():
        named = (replace(one, field=one.field.replace("optimizer", field)) for one in problems)
        raise InvalidArgument(listed(named), "nothing was sent")
    return group


def _per_group(spec: ModelSpec, hyperparameters: Hyperparameters | None) -> list[tuple[str, Any]]:
    """Return the name and the value of the argument that applies to each group. Raises InvalidArgument."""
    count = len(spec.groups)
    if isinstance(hyperparameters, Mapping | None):
        values = hyperparameters or {}
        # Scripts may pass `weight_decay` to a model of tables, although it has no effect there.
        if spec.has_rate_of_table and (other := values.keys() - _RATE_NAMES - {"weight_decay"}):
            raise InvalidArgument(
                f"hyperparameters: model {spec.name!r} has only tables, which cannot change {listed(other, ', ')}",
                "pass learning_rate, or table_rates=",
            )
        return [("hyperparameters", values)] * count
    if not isinstance(hyperparameters, Sequence) or len(hyperparameters) != count:
        if count == 1:
            raise InvalidArgument(
                f"hyperparameters: {type(hyperparameters).__name__}",
                "expected one dictionary, such as {'learning_rate': 0.01}",
            )
        raise InvalidArgument(
            f"hyperparameters do not match the {count} parameter groups of model {spec.name!r}",
            "pass one dictionary for all groups, or a list with one per group",
        )
    # An adapter passes complete optimizers, which the script has set through its `param_groups`.
    names = ("param_groups" if isinstance(one, OptimizerSpec) else "hyperparameters" for one in hyperparameters)
    return [(f"{name}[{index}]", hyperparameters[index]) for index, name in enumerate(names)]


def checked_norm(max_grad_norm: object) -> float | None:
    """Return `max_grad_norm` as a float or None. Raises InvalidArgument if it is not a positive number."""
    if max_grad_norm is None:
        return None
    if isinstance(max_grad_norm, bool) or not isinstance(max_grad_norm, Real) or not float(max_grad_norm) > 0:
        raise InvalidArgument(f"max_grad_norm {max_grad_norm!r}", "expected a number > 0, or None for no clipping")
    return float(max_grad_norm)
