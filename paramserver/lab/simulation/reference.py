"""Computes the expected result of a simulated training run in plain NumPy, without servers.

The servers' weights must be bit-identical to this reference run. A gradient is a function of (weights, seed, rank,
step). The reference sums gradients in the same fixed tree order as the servers, applies the codecs' rounding, and calls
each optimizer's `textbook` method. It shares the block layout with the servers, but not their arithmetic.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Self, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.codecs import SCHEMES
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.numerics.optimizers.interface import State
from paramserver.numerics.types import Codec
from paramserver.wire.frames import PushKind

Array: TypeAlias = npt.NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Codecs:
    """Each rank's codec for pushed gradients and for received weights."""

    push: tuple[Codec, ...]
    weights: tuple[Codec, ...]

    def met(self, spec: ModelSpec) -> list[str]:
        """Return the names of the counters that record which codecs a run has covered."""
        return [
            f"sums logged in {spec.log_codec.name}",
            *(f"gradients in {codec.name}" for codec in self.push),
            *(f"weights in {codec.name}" for codec in self.weights),
        ]


def rounded(codec: Codec, values: Array) -> Array:
    """Round to the codec's nearest value, with ties to even. The values must be within the codec's range.

    The computation uses float64, in which every operation here is exact.
    """
    if codec is Codec.FP32:
        return values
    digits, least = SCHEMES[codec].digits, SCHEMES[codec].least_exponent
    _, exponents = np.frexp(values.astype(np.float64))
    quantum = np.ldexp(1.0, np.maximum(exponents - 1, least) - (digits - 1))
    return (np.rint(values / quantum) * quantum).astype(np.float32)


def tree_sum(parts: Sequence[Array | None]) -> Array | None:
    """Sum the parts in a fixed binary tree, skipping parts that are None.

    The left subtree's size is the largest power of two below the number of parts. For example, five parts are summed as
    ((a + b) + (c + d)) + e.
    """
    if len(parts) == 1:
        return parts[0]
    half = 1
    while half * 2 < len(parts):
        half *= 2
    left, right = tree_sum(parts[:half]), tree_sum(parts[half:])
    if left is None or right is None:
        return right if left is None else left
    return left + right


@lru_cache(maxsize=64)
def _percentages(seed: tuple[int, ...], count: int) -> tuple[int, ...]:
    """Return `count` random percentages. They are cached because every block needs them and creating a generator is
    slow.
    """
    return tuple(np.random.default_rng(seed).integers(0, 100, count).tolist())


class Training:
    def __init__(self, seed: int, spec: ModelSpec, codecs: Codecs | None = None) -> None:
        """`codecs` defaults to FP32 for all ranks."""
        self.spec = spec
        self.codecs = codecs or Codecs((Codec.FP32,) * spec.ranks, (Codec.FP32,) * spec.ranks)
        self.layout = Layout(spec)
        self.initial = self._noise(seed, 0, 0)
        self.rate_at: Callable[[int], float | None] = lambda _step: None
        """A function that returns the learning rate for a step if the rate was changed, and otherwise None. It is
        called once per step, when the step is first computed.
        """
        self._seed = seed
        self._weights: list[Array] = [self.initial]
        self._blocks = [
            Block(spec.optimizer, self.initial[self.layout.block_slice(block)]) for block in range(self.layout.blocks)
        ]
        self._states = [[block.state for block in self._blocks]]

    def resumed(self, version: int) -> Self:
        """Return a new run that continues from `version` and has its own learning rate changes."""
        self.at(version)
        other = type(self)(self._seed, self.spec, self.codecs)
        other._weights = self._weights[: version + 1]
        other._states = self._states[: version + 1]
        for block, state in zip(other._blocks, self._states[version], strict=True):
            block.state = state
        return other

    def at(self, version: int) -> Array:
        """Return all weights after `version` steps."""
        while len(self._weights) <= version:
            self._step(len(self._weights) - 1)
        return self._weights[version]

    def state_at(self, version: int, block: int) -> State:
        """Return a block's optimizer state (arrays and scalars) after `version` steps."""
        self.at(version)
        return self._states[version][block]

    @property
    def computed(self) -> int:
        """The newest version computed so far."""
        return len(self._weights) - 1

    def seen(self, rank: int, version: int) -> Array:
        """Return the weights of `version` as the rank receives them, rounded by its codec."""
        return rounded(self.codecs.weights[rank], self.at(version))

    def _noise(self, *where: int) -> Array:
        return np.random.default_rng(where).standard_normal(self.layout.elements, dtype=np.float32)

    def kind(self, rank: int, step: int, block: int) -> PushKind:
        """Return what the rank pushes for a block. Occasionally a rank skips a step or omits a block."""
        draw = _percentages((self._seed, 7, rank, step), 1 + self.layout.blocks)
        if draw[0] < 2:
            return PushKind.SKIP
        return PushKind.EMPTY if draw[1 + block] < 10 else PushKind.GRADIENT

    def members(self, step: int, block: int) -> tuple[tuple[int, int], ...]:
        """Return the (rank, weight) of each contributor to a block's step, in summation order."""
        return tuple((rank, 1) for rank in range(self.spec.ranks))

    def known(self, version: int) -> bool:
        """Return whether `version` can be computed for all blocks."""
        return True

    def gradient(self, rank: int, step: int, weights: Array) -> Array:
        """Return the rank's gradient, which depends only on the seed and the arguments."""
        target = self._noise(self._seed, 1, rank)
        noise = self._noise(self._seed, 2 + rank, step)
        return (weights - target) + np.float32(0.1) * noise

    def _step(self, step: int) -> None:
        rate = self.rate_at(step)
        before = self._weights[step]
        after = before.copy()
        ranks = {rank for block in range(self.layout.blocks) for rank, weight in self.members(step, block) if weight}
        gradients = {
            rank: rounded(self.codecs.push[rank], self.gradient(rank, step, self.seen(rank, step))) for rank in ranks
        }
        for block, state in enumerate(self._blocks):
            place = self.layout.block_slice(block)
            members = self.members(step, block)
            # A member with weight 0 contributes nothing (E8 excluded-members).
            kinds = {rank: self.kind(rank, step, block) if weight else PushKind.EMPTY for rank, weight in members}
            if PushKind.SKIP in kinds.values():
                continue
            parts = [
                gradients[rank][place] * np.float32(weight) if kinds[rank] is PushKind.GRADIENT else None
                for rank, weight in members
            ]
            total = tree_sum(parts)
            if total is not None:
                logged = rounded(self.spec.log_codec, total)
                after[place] = state.update(
                    before[place], logged / np.float32(sum(weight for _, weight in members)), rate
                )
        self._weights.append(after)
        self._states.append([block.state for block in self._blocks])


class Block:
    """One block's optimizer and its state."""

    def __init__(self, optimizer: OptimizerSpec, weights: Array) -> None:
        self._optimizer = optimizer
        self.state: State = optimizer.first_state(weights.size)
        """Each update replaces the state instead of modifying it in place."""

    def update(self, weights: Array, gradient: Array, changed: float | None = None) -> Array:
        """Return the updated weights. `changed` overrides the optimizer's learning rate."""
        rate = self._optimizer.learning_rate if changed is None else changed
        after, self.state = self._optimizer.textbook(weights, gradient, self.state, rate)
        return after
