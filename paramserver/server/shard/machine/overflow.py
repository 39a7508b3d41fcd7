"""Finds weights and optimizer state that are not finite, and words their alarms (S26 no-silent-overflow).

Each replica observes its own state. The findings are not replicated, and change no result.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.common.listing import listed
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import finite
from paramserver.numerics.types import Flat

REPAIR = 'see "Weights are not finite" in the runbook'
NAMES_CHARACTERS_MAX = 300
"""Alarms are also sent to workers in a response's header, which has a size limit."""


def tensors_not_finite(layout: Layout, block: int, arrays: Sequence[Flat]) -> tuple[str, ...]:
    """Return the tensors that have NaN or infinity in any of a block's `arrays`."""
    wrong = [~np.isfinite(array) for array in arrays if not finite(array)]
    if not wrong:
        return ()
    start, names = layout.block_slice(block).start, []
    for position in layout.tensors_in(block):
        place = layout.tensor_slice(position)
        if any(mask[max(0, place.start - start) : place.stop - start].any() for mask in wrong):
            names.append(layout.spec.tensors[position].name)
    return tuple(names)


def dense_alarm(model: str, tensors: Sequence[str]) -> str:
    names = listed(map(repr, tensors), ", ", characters=NAMES_CHARACTERS_MAX)
    return (
        f"model {model!r} has overflowed: the weights or optimizer state of tensor{'s' * (len(tensors) > 1)} {names} "
        f"are not finite; reset them or load a checkpoint, {REPAIR}"
    )


def rows_alarm(model: str, table: str, keys: str) -> str:
    return (
        f"table {table!r} of model {model!r} has overflowed: the weights or optimizer state of {keys} are not finite; "
        f"delete or rewrite these rows, {REPAIR}"
    )
