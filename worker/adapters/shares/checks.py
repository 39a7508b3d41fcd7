"""Validates and clips a gradient that is divided among the processes of a group.

Each process has only its share of the gradient's blocks. The processes combine their findings before any block is sent,
so all blocks of a step are accepted, clipped or skipped together (S10 whole-gradient-decisions).
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from paramserver import errors
from paramserver.model.spec import NonFinite
from paramserver.numerics.codecs import first_beyond
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.shares.rank import SharedRank
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.push.gradients import UNSENT, GradientPreparer, Norms, _norm


class Checks:
    """Applies the `non_finite`, `reject_norm` and `clip_norm` options to the gradient of a process group."""

    def __init__(self, rank: SharedRank, norms: Norms) -> None:
        self._group, self._share, self._codec, self._norms = rank.group, rank.share, rank.codec, norms
        layout = rank.share.layout
        self._policy = (
            steps_of(rank.model).preparer if rank.group.leads else GradientPreparer(layout, rank.codec, norms)
        )
        self._blocks = {block: place for block, place in rank.share.blocks.items() if block < layout.trained_blocks}

    def judged(
        self, values: Flat, step: int, *, finite_buffers: bool = False, max_grad_norm: float | None = None
    ) -> Flat | None:
        """Return the values to send, or None if the model's `non_finite` policy skips this gradient.

        If the gradient is clipped, the result is a copy. All processes must call this method together.

        Args:
            finite_buffers: Whether the policy also applies to a buffer that contains NaN.
            max_grad_norm: The norm to which the servers clip the mean gradient.

        Raises:
            NonFinite: The model's policy rejects the values.
            NormTooLarge: The norm exceeds `reject_norm`.
        """
        clip, reject, counts = self._norms.clip, self._norms.reject, self._policy.counts
        limit = self._policy.limit_with(max_grad_norm)

        def own() -> list[Any]:
            bounded = self._blocks.values() if self._norms != Norms() else ()
            return [self._first_invalid(values, finite_buffers, limit), [_norm([values[place]]) for place in bounded]]

        found = self._group.collect(own)
        if invalid := [first for first, _ in found if first is not None]:
            element, value = min(invalid)
            self._policy.by_policy(element, np.float32(value), step, UNSENT)
            counts.skipped += 1
            return None
        # `fsum` is exact, so the norm does not depend on how the blocks are divided among the processes.
        norm = math.sqrt(math.fsum(one * one for _, norms in found for one in norms))
        if reject is not None and not norm <= reject:
            counts.rejected += 1
            raise errors.NormTooLarge(
                f"gradient of step {step}: expected a norm of at most {reject:g}, received {norm:g}, most of it in "
                f"tensor {self._longest(values)!r}",
                "nothing was sent; this handle was opened with reject_norm",
                norm=norm,
                bound=reject,
                step=step,
            )
        if clip is None or norm <= clip:
            return values
        counts.clipped += 1
        clipped = values.copy()
        with np.errstate(all="ignore"):
            for place in self._blocks.values():
                clipped[place] *= np.float32(clip / norm)
        return clipped

    def _first_invalid(self, values: Flat, buffers: bool, limit: float) -> list[Any] | None:
        """Return the first invalid element as [index in the complete model, value], or None if all are valid."""
        layout = self._share.layout
        for block, place in self._share.blocks.items() if layout.spec.non_finite is not NonFinite.ALLOW else ():
            if block in self._blocks:
                at = first_beyond(self._codec, values[place], largest=limit)
            else:  # A buffer may contain infinity, because masks use it.
                at = int(nan.argmax()) if buffers and (nan := np.isnan(values[place])).any() else None
            if at is not None:
                return [layout.block_slice(block).start + at, float(values[place][at])]
        return None

    def _longest(self, values: Flat) -> str:
        parts = self._share.split(values)
        names = [tensor.name for tensor in self._share.layout.spec.tensors if not tensor.buffer]
        found = self._group.collect(lambda: [_norm([parts[name]]) for name in names])
        return names[int(np.square(found).sum(axis=0).argmax())]
