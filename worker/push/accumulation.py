"""Sums the gradients of several micro-batches, on a GPU or on the host.

Both round each product and each sum to float32, in the order of the calls, so their results are bit-identical. A sum
stays on a GPU while all gradients come from that GPU. Any other gradient moves it to the host.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.device.caller import copy_to_host
from paramserver.worker.device.outgoing import Outgoing, StagedGradient


class _OnGpu(NamedTuple):
    number: int
    outgoing: Outgoing


class GradientSum:
    """The accumulated gradient of one model handle. `count` is the number of gradients in it."""

    def __init__(self, elements: int) -> None:
        self._elements = elements
        self._scratch: Flat | None = None
        self._total: Flat | _OnGpu | None = None
        """The place of the sum. If it is None although `count` is not 0, a device error has left the sum unknown."""
        self.count = 0

    def accepts(self, number: int) -> bool:
        """Return whether `add_on_gpu` may be called for this GPU."""
        return not self.count or (isinstance(self._total, _OnGpu) and self._total.number == number)

    def add_on_gpu(self, number: int, outgoing: Outgoing, gradients: Mapping[str, Any], factor: np.float32) -> None:
        """Add `factor * gradients`. Raises InvalidArgument, which keeps the sum, or DeviceFailed."""
        try:
            with outgoing.abandoned_on_failure():
                outgoing.add(gradients, float(factor), first=not self.count)
        except InvalidArgument:
            raise
        except BaseException:
            self._total = None  # The kernel may or may not have run.
            raise
        self._total = _OnGpu(number, outgoing)
        self.count += 1

    def add_on_host(self, total: Flat, flatten: Callable[[Flat], Flat], factor: np.float32) -> None:
        """Add a gradient times `factor` to the sum, which is then stored in `total`.

        `flatten(into)` returns the gradient, either in `into` or in a buffer of the user.
        """
        if not self.count:
            new = flatten(total)
            with np.errstate(all="ignore"):
                np.multiply(new, factor, out=total) if factor != 1 else np.copyto(total, new)
        else:
            earlier = self._known()
            if self._scratch is None:
                self._scratch = np.empty(self._elements, FLOAT)
            new = flatten(self._scratch)
            if isinstance(earlier, _OnGpu):
                earlier = copy_to_host(earlier.outgoing.sum, "the accumulated gradients")
            with np.errstate(all="ignore"):
                if factor != 1:
                    new = np.multiply(new, factor, out=self._scratch)
                np.add(earlier, new, out=total)
        self._total = total
        self.count += 1

    def take(self) -> Flat | StagedGradient:
        """Return the sum in host memory, and start a new one. After DeviceFailed, the sum is kept."""
        total: Flat | StagedGradient
        if isinstance(place := self._known(), _OnGpu):
            with place.outgoing.abandoned_on_failure():
                total = place.outgoing.take_sum()
        else:
            total = place
        self.discard()
        return total

    def discard(self) -> None:
        self._total, self.count = None, 0

    def _known(self) -> Flat | _OnGpu:
        if self._total is None:
            raise FailedPrecondition(
                "the accumulated sum is invalid, because an earlier accumulate() failed on the GPU",
                "call discard(), and accumulate all gradients of the step again",
            )
        return self._total
