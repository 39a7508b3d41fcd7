"""Prepares the buffers that a worker sends with its contribution to a round (E9 round-buffers).

Buffers are untrained tensors, such as batch normalization statistics. The servers average each buffer over the workers
that send it. Integer buffers must not be averaged, so only the first worker on the round's roster (its list of
participants) sends them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.model.layout import Layout
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.device.arrays import on_host
from paramserver.worker.push.gradients import UNSENT, GradientPreparer, PreparedGradient

INTEGER_MAX = 1 << 24
"""The servers store float32, which represents every integer up to this one."""


@dataclass(frozen=True, slots=True)
class Buffers:
    """The values of a worker's buffers.

    `flat` covers all buffers of the model. `given` has the positions of the tensors that the worker passed, and
    `integers` has the positions of those with integer or boolean values.
    """

    flat: Flat | None = None
    given: frozenset[int] = frozenset()
    integers: frozenset[int] = frozenset()

    def absent(self, layout: Layout, *, first: bool) -> set[int]:
        """Return the positions of the buffers that this worker does not send.

        `first` is true if this worker is the first on the roster, and therefore sends the integer buffers.
        """
        sent = self.given if first else self.given - self.integers
        return {at for at, tensor in enumerate(layout.spec.tensors) if tensor.buffer and at not in sent}


NO_BUFFERS = Buffers()


def prepare_round(
    preparer: GradientPreparer, delta: Mapping[str, Any], buffers: Mapping[str, Any] | None, number: int
) -> tuple[PreparedGradient, Buffers]:
    """Copy and check a contribution to round `number`. Raises InvalidArgument, NonFinite, NormTooLarge."""
    taken = preparer.prepare(delta, partial=False, step=number)
    if not buffers or taken.kind is PushKind.SKIP:
        return taken, NO_BUFFERS
    arrays = {name: np.asarray(value) for name, value in on_host(buffers, "buffers").items()}
    integers = {name: array for name, array in arrays.items() if array.dtype.kind in "biu"}
    for name, array in integers.items():
        if np.abs(array.astype(np.float64)).max(initial=0) > INTEGER_MAX:
            raise InvalidArgument(f"buffer {name!r} has integers beyond 2^24, which the servers cannot store exactly")
    given, flat = preparer.buffers(arrays | {name: array.astype(FLOAT) for name, array in integers.items()})
    layout = preparer.layout
    # Only NaN counts as invalid in a buffer. Infinity is allowed, because masks contain it.
    if flat is not None and (nan := np.isnan(flat)).any():
        element = int(nan.argmax())
        if preparer.by_policy(layout.trained_elements + element, flat[element], number, UNSENT) is PushKind.SKIP:
            return PreparedGradient(PushKind.SKIP, None, None), NO_BUFFERS
    whole = frozenset(at for at in given if layout.spec.tensors[at].name in integers)
    return taken, Buffers(flat, frozenset(given), whole)
