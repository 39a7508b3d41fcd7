"""Updates one block (fixed-size slice) of a model, tensor by tensor, as PyTorch does.

Each tensor uses the hyperparameters of its group and has its own update count. A tensor stays unchanged if no rank had
a gradient for it (S29 omitted-tensors). A buffer (a tensor that is not trained) is overwritten with the pushed values.

Each block stores a tuple of float64 numbers, its *scalars*. With parameter groups, the first scalar is the gradient
norm of the last step, and the remaining scalars are the update counts of the block's tensors.

Without groups, they are the optimizer's own scalars, such as Adam's bias corrections. The tensors of a cohort
(`ModelSpec.cohorts`) share them as long as they have had equally many updates. Otherwise each tensor of the block has
its own. The length of the tuple shows which form it has. If the last step had a norm, `NORM_MARK` and that norm come
first. A step without hyperparameters or clipping has none.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby, pairwise

import numpy as np

from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan, group_rate
from paramserver.model.spec import STEP_MAX, ModelSpec
from paramserver.numerics.codecs import floats, sliced
from paramserver.numerics.norms import NO_NORM, clip_divisor, is_norm
from paramserver.numerics.optimizers.interface import OptimizerSpec, Update
from paramserver.numerics.optimizers.sgd import Sgd

NORM_MARK = -1.0
"""Announces a norm in the scalars of a model without parameter groups. An optimizer's scalars are never negative."""
NORM_SCALARS = 2
"""The number of scalars that `NORM_MARK` and the norm add."""


def first_scalars(layout: Layout, block: int) -> tuple[float, ...]:
    """Return the scalars of a block before its first update. The model does not need to have parameter groups."""
    zero_clocks = (0.0,) * clocks.count(layout.spec)
    if not layout.spec.param_groups:
        return (*layout.spec.optimizer.scalars.values(),) * len(layout.cohorts_in(block)) + zero_clocks
    return (NO_NORM,) + (0.0,) * len(layout.tensors_in(block)) + zero_clocks


def norm_in(spec: ModelSpec, scalars: tuple[float, ...]) -> float:
    """Return the gradient norm of the block's last step, SKIPPED or NO_NORM."""
    if spec.param_groups:
        return scalars[0]
    return scalars[1] if len(scalars) >= NORM_SCALARS and scalars[0] == NORM_MARK else NO_NORM


def with_norm(spec: ModelSpec, scalars: tuple[float, ...], norm: float) -> tuple[float, ...]:
    """Return the scalars with another result of `norm_in`."""
    if spec.param_groups:
        return norm, *scalars[1:]
    own = scalars[NORM_SCALARS:] if has_norm_mark(spec, scalars) else scalars
    return own if norm == NO_NORM else (NORM_MARK, norm, *own)


def has_norm_mark(spec: ModelSpec, scalars: Sequence[float]) -> bool:
    return not spec.param_groups and len(scalars) >= NORM_SCALARS and scalars[0] == NORM_MARK


def fit_block(layout: Layout, block: int, scalars: tuple[float, ...]) -> bool:
    """Return whether the block can have this many scalars."""
    count = len(with_norm(layout.spec, scalars, NO_NORM)) if scalars else 0
    return count in (len(first_scalars(layout, block)), per_tensor_count(layout, block))


def are_valid(spec: ModelSpec, scalars: tuple[float, ...]) -> bool:
    """Return whether the norm and the counts of updates among a block's scalars are valid."""
    if not spec.param_groups:
        return not has_norm_mark(spec, scalars) or is_norm(scalars[1])
    return is_norm(scalars[0]) and all(0 <= count < STEP_MAX and count == int(count) for count in scalars[1:])


def update_block(
    layout: Layout, block: int, update: Update, plan: StepPlan, absent: int, norm: float
) -> tuple[float, ...]:
    """Write `update.out` and `update.slots_out`, and return the block's new scalars.

    Args:
        absent: A bit mask. Bit n is set if no rank sent a value for the block's n-th tensor.
        norm: The norm of the entire model's mean gradient, which is used for clipping if the plan sets `max_grad_norm`.
            It is negative if no norm is available.
    """
    spec, divisor = layout.spec, update.count
    if plan.max_grad_norm is not None and norm >= 0:
        divisor *= clip_divisor(norm, plan.max_grad_norm)
    if not spec.param_groups:
        rate, scalars = group_rate(spec, plan, 0, update.learning_rate), with_norm(spec, update.scalars, NO_NORM)
        update = replace(update, count=divisor, learning_rate=rate, scalars=scalars)
        return with_norm(spec, _update_ungrouped(layout, block, update, absent, (plan.groups or spec.groups)[0]), norm)
    edges, groups = layout.spans_in(block)
    counts, stop = list(update.scalars[1:]), 0
    treatments = list(zip(groups, counts, strict=True))
    # Adjacent tensors with the same parameter group and update count are updated in one call.
    for alike, tensors in groupby(_without_absent(treatments, absent) if absent else treatments):
        start, stop = stop, stop + len(list(tensors))
        part = slice(edges[start], edges[stop])
        if alike is None:
            _keep(update, part)
        elif layout.holds_buffers(block):
            floats(sliced(update.gradient, part), update.out[part])
        else:
            group, updates = alike
            own = _part(update, part, divisor)
            if update.learning_rate is not None:
                own.learning_rate = group_rate(spec, plan, group, update.learning_rate)
            plan.groups[group].update_tensor(own, int(updates))
            counts[start:stop] = [updates + 1] * (stop - start)
    return norm, *counts


def update_plainly(layout: Layout, block: int, update: Update) -> tuple[float, ...]:
    """Like `update_block`, for a step of a model without parameter groups that has no plan and all its tensors."""
    optimizer = layout.spec.optimizer
    if len(update.scalars) == len(optimizer.scalars):
        return optimizer.update(update)
    return update_block(layout, block, update, StepPlan(), 0, NO_NORM)


def _update_ungrouped(
    layout: Layout, block: int, update: Update, absent: int, optimizer: OptimizerSpec
) -> tuple[float, ...]:
    if not absent and len(update.scalars) == len(optimizer.scalars):
        return optimizer.update(update)
    by_tensor = scalars_by_tensor(layout, block, update.scalars)
    (edges, _), stop = layout.spans_in(block), 0
    for scalars, tensors in groupby(_without_absent(by_tensor, absent)):
        start, stop = stop, stop + len(list(tensors))
        part = slice(edges[start], edges[stop])
        if scalars is None:
            _keep(update, part)
        else:
            by_tensor[start:stop] = [optimizer.update(_part(update, part, update.count, scalars))] * (stop - start)
    return joined_scalars(layout, block, by_tensor)


def scalars_by_tensor(layout: Layout, block: int, scalars: tuple[float, ...]) -> list[tuple[float, ...]]:
    """Return the optimizer's scalars per tensor of a block without parameter groups. Pass no norm and no clocks."""
    size, cohorts, positions = len(layout.spec.optimizer.scalars), layout.cohorts_in(block), layout.tensors_in(block)
    places: Sequence[int] = range(len(positions))
    if len(scalars) == size * len(cohorts):
        places = [cohorts.index(layout.cohort(at)) for at in positions]
    return [scalars[size * place : size * (place + 1)] for place in places]


def joined_scalars(layout: Layout, block: int, by_tensor: Sequence[tuple[float, ...]]) -> tuple[float, ...]:
    """Undo `scalars_by_tensor`. The result has one entry per cohort if that loses nothing, and else one per tensor."""
    pairs = sorted(set(zip(map(layout.cohort, layout.tensors_in(block)), by_tensor, strict=True)))
    entries = [scalars for _, scalars in pairs] if len(pairs) == len(layout.cohorts_in(block)) else by_tensor
    return tuple(number for scalars in entries for number in scalars)


def per_tensor_count(layout: Layout, block: int) -> int:
    """Return the number of a block's scalars, including its clocks, if each of its tensors has its own."""
    if layout.spec.param_groups or block >= layout.blocks:
        return len(first_scalars(layout, block))
    return len(layout.spec.optimizer.scalars) * len(layout.tensors_in(block)) + clocks.count(layout.spec)


def is_per_tensor(layout: Layout, block: int, scalars: tuple[float, ...]) -> bool:
    """Return whether the optimizer's scalars have left the form that they had before the block's first update."""
    count = len(with_norm(layout.spec, scalars, NO_NORM))
    return count != len(first_scalars(layout, block)) and count == per_tensor_count(layout, block)


def ignores_zeros(spec: ModelSpec) -> bool:
    """Return whether a zero gradient has the same effect as none, so that an update needs no mask of absent tensors."""
    return not spec.param_groups and isinstance(spec.optimizer, Sgd) and not spec.optimizer.weight_decay


def absent_spans(layout: Layout, block: int, absent: int) -> list[slice]:
    """Return the slices of a block that belong to the tensors in the bit mask `absent`."""
    edges, _ = layout.spans_in(block)
    return [slice(*span) for index, span in enumerate(pairwise(edges)) if absent >> index & 1]


def _without_absent[T](by_tensor: Sequence[T], absent: int) -> list[T | None]:
    return [None if absent >> index & 1 else one for index, one in enumerate(by_tensor)]


def _keep(update: Update, part: slice) -> None:
    np.copyto(update.out[part], update.weights[part])
    for slot, out in zip(update.slots, update.slots_out, strict=True):
        if out is not slot:
            np.copyto(out[part], slot[part])


def _part(update: Update, part: slice, divisor: float, scalars: tuple[float, ...] = ()) -> Update:
    slots, out = tuple([slot[part] for slot in update.slots]), update.out[part]
    return Update(
        weights=update.weights[part],
        gradient=sliced(update.gradient, part),
        count=divisor,
        slots=slots,
        scalars=scalars,
        learning_rate=update.learning_rate,
        out=out,
        slots_out=slots if update.slots_out is update.slots else tuple([slot[part] for slot in update.slots_out]),
        checksum=update.checksum if out.size == update.out.size else None,
    )
