"""Reads and restores the state of the global random number generators of Python and NumPy."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import numpy as np


def global_state() -> dict[str, Any]:
    version, words, gauss = random.getstate()
    return {"python": (version, np.array(words, np.uint32), gauss), "numpy": np.random.get_state(legacy=False)}


def set_global_state(state: Mapping[str, Any]) -> None:
    """Restore a result of `global_state`. Generators that are missing from `state` stay unchanged."""
    if "python" in state:
        version, words, gauss = state["python"]
        random.setstate((version, tuple(words.tolist()), gauss))
    if "numpy" in state:
        np.random.set_state(state["numpy"])
