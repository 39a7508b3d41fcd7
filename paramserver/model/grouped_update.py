"""Updates one block (fixed-size slice) of a model that has parameter groups, tensor by tensor, as PyTorch does.

Each tensor uses the hyperparameters of its group and has its own update count. A tensor stays unchanged if no rank had
a gradient for it. A buffer (a tensor that is not trained) is overwritten with the pushed values.

Each block stores a tuple of float64 numbers, its *scalars*. Here the first scalar is the gradient norm of the last
step. The remaining scalars are the update counts of the block's tensors.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

import numpy as np

from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan
from paramserver.model.spec import STEP_MAX
from paramserver.numerics.codecs import Encoded, Values, floats
from paramserver.numerics.norms import NO_NORM, clip_divisor, is_norm
from paramserver.numerics.optimizers.interface import Update


def first_scalars(layout: Layout, block: int) -> tuple[float, ...]:
    """Return the scalars of a block before its first update. The model does not need to have parameter groups."""
    zero_clocks = (0.0,) * clocks.count(layout.spec)
    if not layout.spec.param_groups:
        return (*layout.spec.optimizer.scalars.values(),) * len(layout.cohorts_in(block)) + zero_clocks
    return (NO_NORM,) + (0.0,) * len(layout.tensors_in(block)) + zero_clocks


def are_valid(scalars: tuple[float, ...]) -> bool:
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
    bounds, positions = layout.block_slice(block), layout.tensors_in(block)
    counts = list(update.scalars[1:])
    divisor = update.count
    if plan.max_grad_norm is not None and norm >= 0:
        divisor *= clip_divisor(norm, plan.max_grad_norm)

    def treatment(index: int) -> tuple[int, float] | None:
        return None if absent >> index & 1 else (layout.spec.tensors[positions[index]].group, update.scalars[1 + index])

    # Adjacent tensors with the same parameter group and update count are updated in one call.
    for alike, run in groupby(range(len(positions)), treatment):
        indexes = list(run)
        start = max(layout.tensor_slice(positions[indexes[0]]).start - bounds.start, 0)
        part = slice(start, layout.tensor_slice(positions[indexes[-1]]).stop - bounds.start)
        if alike is None:
            _keep(update, part)
        elif layout.holds_buffers(block):
            floats(_slice(update.gradient, part), update.out[part])
        else:
            group, updates = alike
            plan.groups[group].update_tensor(_part(update, part, divisor), int(updates))
            for index in indexes:
                counts[index] += 1
    return norm, *counts


def update_ungrouped(layout: Layout, block: int, update: Update) -> tuple[float, ...]:
    """Like `update_block`, for a model without parameter groups. Each cohort of tensors uses its own scalars."""
    optimizer, size = layout.spec.optimizer, len(layout.spec.optimizer.scalars)
    if len(update.scalars) == size:
        return optimizer.update(update)
    first, cohorts, scalars = layout.block_slice(block).start, layout.cohorts_in(block), list(update.scalars)
    for cohort, run in groupby(layout.tensors_in(block), layout.cohort):
        places, own = [*map(layout.tensor_slice, run)], slice(at := size * cohorts.index(cohort), at + size)
        part = _part(update, slice(max(places[0].start - first, 0), places[-1].stop - first), update.count)
        scalars[own] = optimizer.update(replace(part, scalars=update.scalars[own]))
    return tuple(scalars)


def _keep(update: Update, part: slice) -> None:
    np.copyto(update.out[part], update.weights[part])
    for slot, out in zip(update.slots, update.slots_out, strict=True):
        if out is not slot:
            np.copyto(out[part], slot[part])


def _part(update: Update, part: slice, divisor: float) -> Update:
    slots = tuple(slot[part] for slot in update.slots)
    return Update(
        weights=update.weights[part],
        gradient=_slice(update.gradient, part),
        count=divisor,
        slots=slots,
        scalars=(),
        learning_rate=update.learning_rate,
        out=update.out[part],
        slots_out=slots if update.slots_out is update.slots else tuple(slot[part] for slot in update.slots_out),
    )


def _slice(values: Values, part: slice) -> Values:
    return Encoded(values.codec, values.shorts[part]) if isinstance(values, Encoded) else values[part]
