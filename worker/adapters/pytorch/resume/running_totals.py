"""Warns about running totals that miss the batches from before a restart, and about untracked best scores.

Most scripts set `total = 0` before they loop over a data loader, and report the total afterwards. A worker that resumes
in the middle of that loop adds up only the remaining batches. This module finds such variables by checking which ones
are zero before the first batch and nonzero after the last batch.
"""

from __future__ import annotations

import inspect
import logging
import math
import sys
from types import FrameType
from typing import Any

import numpy as np
import torch

log = logging.getLogger("paramserver")

_ELEMENTS_MAX = 1 << 16
"""Arrays with more elements than this are not examined."""


class RunningTotals:
    """Watches the local variables of the function that iterates over a loader, during a resumed epoch."""

    def __init__(self, loader: str, skipped: int) -> None:
        """Note which variables are zero. Call this before the loop fetches its first batch.

        `skipped` is the number of batches that this epoch had already processed before the restart.
        """
        self._loader, self._skipped = loader, skipped
        self._zero = {name for name, value in _loop_variables().items() if _is_zero(value)}

    def check(self) -> None:
        """Warn about the variables that are no longer zero. Call this after the last batch of the epoch."""
        variables = _loop_variables()
        if grown := sorted(name for name in self._zero if _is_zero(variables.get(name)) is False):
            log.warning(
                "%s resumed after %d batches, but these variables started from zero: %s; if they accumulate over the "
                "epoch, they lack those batches, so keep them in an object that you pass to track()",
                self._loader,
                self._skipped,
                ", ".join(grown),
            )


class BestScores:
    """Warns in the first run about variables that start from infinity and then change, as a best score does."""

    def __init__(self) -> None:
        self._infinite: set[str] | None = None

    def check(self) -> None:
        """Call this at the beginning of each step."""
        if self._infinite == set():
            return
        variables = _loop_variables()
        infinite = {name for name, value in variables.items() if type(value) is float and math.isinf(value)}
        if self._infinite is None:
            self._infinite = infinite
        if changed := self._infinite.intersection(variables) - infinite:
            self._infinite -= changed
            message = "a restart would reset %s to infinity; keep a best score in a dict that you pass to track()"
            log.warning(message, ", ".join(sorted(changed)))


def _loop_variables() -> dict[str, Any]:
    return {} if (frame := loop_frame()) is None else dict(frame.f_locals)


def loop_frame() -> FrameType | None:
    """Return the frame of the script's loop, skipping the frames of generators such as tqdm's.

    If an installed library runs the loop, return None, because the library restores its own variables.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (
        str(frame.f_globals.get("__name__")).startswith("paramserver.") or frame.f_code.co_flags & inspect.CO_GENERATOR
    ):
        frame = frame.f_back
    return None if frame is None or "-packages" in frame.f_code.co_filename else frame


def _is_zero(value: Any) -> bool | None:
    """Return whether the value is zero or empty, or None if it does not look like a running total."""
    kind = type(value)
    if kind in (int, float, list) or issubclass(kind, np.number):
        return not value
    if kind is np.ndarray and value.dtype.kind in "iuf" and value.size <= _ELEMENTS_MAX:
        return not value.any()
    if kind is torch.Tensor and value.layout is torch.strided and not (value.is_meta or value.is_quantized):
        return not value.any() if value.numel() <= _ELEMENTS_MAX else None
    # The AverageMeter classes of timm and of PyTorch's examples have this attribute.
    count = inspect.getattr_static(value, "count", None)
    return not count if type(count) is int and not hasattr(kind, "state_dict") else None
