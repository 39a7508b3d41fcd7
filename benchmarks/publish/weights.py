"""Generates a deterministic series of bfloat16 weights that resembles training."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Bits = npt.NDArray[np.uint16]

SEED = 7
LEARNING_RATE = 1e-6
SPREAD = 0.02


class SyntheticWeights:
    """Holds fp32 master weights, and returns each version as bfloat16 bit patterns."""

    def __init__(self, elements: int) -> None:
        self._rng = np.random.default_rng(SEED)
        self._master = self._rng.standard_normal(elements, np.float32) * np.float32(SPREAD)

    def step(self) -> Bits:
        """Move each weight up or down by the learning rate, roughly as an Adam step does."""
        up = np.unpackbits(self._rng.integers(0, 256, -(-self._master.size // 8), np.uint8))[: self._master.size]
        self._master += np.array([-LEARNING_RATE, LEARNING_RATE], np.float32)[up]
        return self.bits()

    def renewed(self) -> Bits:
        """Change all weights completely, so that a delta saves nothing."""
        self._master = np.roll(self._master, 1_000_003)
        return self.bits()

    def bits(self) -> Bits:
        """Round the master weights to bfloat16, with ties to even."""
        raw = self._master.view(np.uint32)
        return ((raw + np.uint32(0x7FFF) + ((raw >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16)).astype(np.uint16)
