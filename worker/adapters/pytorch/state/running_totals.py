"""Warns about running totals that lack the batches before a restart.

Most scripts set `total = 0` before the loop over a loader and report it afterwards. A worker that resumes in the middle
of that loop adds only the remaining batches. Such a variable is zero before the first fetch and nonzero after the last.
"""

from __future__ import annotations

import inspect
import logging
import sys
from types import FrameType
from typing import Any

import numpy as np
import torch

log = logging.getLogger("paramserver")

_ELEMENTS_MAX = 1 << 16
"""Larger arrays are not examined."""


class RunningTotals:
    """Follows the variables of the function that iterates over a loader, during a resumed pass."""

    def __init__(self, loader: str, skipped: int) -> None:
        """Create this before the first fetch. `skipped` is the number of batches before the restart."""
        self._loader, self._skipped = loader, skipped
        self._zero = {name for name, value in _loop_variables().items() if _is_zero(value)}

    def check(self) -> None:
        """Call this when the pass has ended."""
        variables = _loop_variables()
        if grown := sorted(name for name in self._zero if _is_zero(variables.get(name)) is False):
            log.warning(
                "%s resumed after %d batches, but these variables started from zero: %s; if they accumulate over the "
                "epoch, they lack those batches, so keep them in an object that you pass to track()",
                self._loader,
                self._skipped,
                ", ".join(grown),
            )


def _loop_variables() -> dict[str, Any]:
    """Those of the caller, past wrappers such as tqdm. A library that runs the loop restores its own variables."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (
        str(frame.f_globals.get("__name__")).startswith("paramserver.") or frame.f_code.co_flags & inspect.CO_GENERATOR
    ):
        frame = frame.f_back
    return {} if frame is None or "-packages" in frame.f_code.co_filename else dict(frame.f_locals)


def _is_zero(value: Any) -> bool | None:
    """None for a value that is not taken for a total."""
    kind = type(value)
    if kind in (int, float, list) or issubclass(kind, np.number):
        return not value
    if kind is np.ndarray and value.dtype.kind in "iuf" and value.size <= _ELEMENTS_MAX:
        return not value.any()
    if kind is torch.Tensor and value.layout is torch.strided and not (value.is_meta or value.is_quantized):
        return not value.any() if value.numel() <= _ELEMENTS_MAX else None
    count = inspect.getattr_static(value, "count", None)  # as in the AverageMeter of timm and of PyTorch's examples
    return not count if type(count) is int and not hasattr(kind, "state_dict") else None
