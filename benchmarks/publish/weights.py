"""A model in bfloat16 whose every version is known beforehand. Must not know: where it is published."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Bits = npt.NDArray[np.uint16]

SEED = 7
LEARNING_RATE = 1e-6
SPREAD = 0.02


class Trained:
    """fp32 weights, and their bfloat16 bits after each step. A step of Adam moves each weight by about the learning
    rate; `renewed` ones have other bits altogether."""

    def __init__(self, elements: int) -> None:
        self._draw = np.random.default_rng(SEED)
        self._master = self._draw.standard_normal(elements, np.float32) * np.float32(SPREAD)

    def step(self) -> Bits:
        up = np.unpackbits(self._draw.integers(0, 256, -(-self._master.size // 8), np.uint8))[: self._master.size]
        self._master += np.array([-LEARNING_RATE, LEARNING_RATE], np.float32)[up]
        return self.bits()

    def renewed(self) -> Bits:
        self._master = np.roll(self._master, 1_000_003)
        return self.bits()

    def bits(self) -> Bits:
        whole = self._master.view(np.uint32)
        return ((whole + np.uint32(0x7FFF) + ((whole >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16)).astype(
            np.uint16
        )
