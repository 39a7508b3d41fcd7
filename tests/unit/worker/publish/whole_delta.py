"""Computes the delta of two complete versions in one piece."""

import numpy as np

from paramserver.numerics.types import Flat
from paramserver.worker.publish.deltas import DeltaBuilder


def delta_of(base: Flat, new: Flat) -> tuple[Flat, int] | None:
    """Return the delta as a zero-padded float32 array, and its size in bytes. Return None if it would be too large."""
    if base.size != new.size:
        return None
    flat = base.copy()
    changes = DeltaBuilder(flat)
    changes.put(0, new.view(np.uint8))
    return changes.delta()
