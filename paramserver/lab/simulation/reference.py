"""The same training without servers: plain numpy, one machine, one array.

Owns what the result must be, bit by bit: gradients as a function of (weights, seed, rank, step), sums over ranks in the
order of the specification's tree, what codecs round on the way, and each optimizer's `textbook` form. Shares no code
with the server but the layout of blocks. Must not know: groups, faults, time.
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
    """By rank: in which each pushes, and in which it has weights come back."""

    push: tuple[Codec, ...]
    weights: tuple[Codec, ...]

    def met(self, spec: ModelSpec) -> list[str]:
        """What a run with these is for."""
        return [
            f"sums logged in {spec.log_codec.name}",
            *(f"gradients in {codec.name}" for codec in self.push),
            *(f"weights in {codec.name}" for codec in self.weights),
        ]


def rounded(codec: Codec, values: Array) -> Array:
    """To the nearest number that the codec has, of two equally near ones to the even one; in fp64, where every step is
    exact. Of values within its range."""
    if codec is Codec.FP32:
        return values
    digits, least = SCHEMES[codec].digits, SCHEMES[codec].least_exponent
    _, exponents = np.frexp(values.astype(np.float64))
    quantum = np.ldexp(1.0, np.maximum(exponents - 1, least) - (digits - 1))
    return (np.rint(values / quantum) * quantum).astype(np.float32)


def tree_sum(parts: Sequence[Array | None]) -> Array | None:
    """Over ranks [0, n): left half plus right half, the left one as long as the largest power of two below n; who has
    nothing to add is left out."""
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
    """Kept, because each block asks for them and a generator is slow to make."""
    return tuple(np.random.default_rng(seed).integers(0, 100, count).tolist())


class Training:
    def __init__(self, seed: int, spec: ModelSpec, codecs: Codecs | None = None) -> None:
        """`codecs`: FP32 for all where they are left out."""
        self.spec = spec
        self.codecs = codecs or Codecs((Codec.FP32,) * spec.ranks, (Codec.FP32,) * spec.ranks)
        self.layout = Layout(spec)
        self.initial = self._noise(seed, 0, 0)
        self.rate_at: Callable[[int], float | None] = lambda _step: None
        """The learning rate of a step where it was changed; asked once a step, when its result is."""
        self._seed = seed
        self._weights: list[Array] = [self.initial]
        self._blocks = [
            Block(spec.optimizer, self.initial[self.layout.block_slice(block)]) for block in range(self.layout.blocks)
        ]
        self._states = [[block.state for block in self._blocks]]

    def resumed(self, version: int) -> Self:
        """The run that goes on from that version elsewhere, with rates of its own."""
        self.at(version)
        other = type(self)(self._seed, self.spec, self.codecs)
        other._weights = self._weights[: version + 1]
        other._states = self._states[: version + 1]
        for block, state in zip(other._blocks, self._states[version], strict=True):
            block.state = state
        return other

    def at(self, version: int) -> Array:
        """All weights after that many steps."""
        while len(self._weights) <= version:
            self._step(len(self._weights) - 1)
        return self._weights[version]

    def state_at(self, version: int, block: int) -> State:
        """What the optimizer remembers of a block after that many steps: its arrays, its numbers."""
        self.at(version)
        return self._states[version][block]

    @property
    def computed(self) -> int:
        """The newest version that anybody asked for."""
        return len(self._weights) - 1

    def seen(self, rank: int, version: int) -> Array:
        """All weights of that version as they come to a rank."""
        return rounded(self.codecs.weights[rank], self.at(version))

    def _noise(self, *where: int) -> Array:
        return np.random.default_rng(where).standard_normal(self.layout.elements, dtype=np.float32)

    def kind(self, rank: int, step: int, block: int) -> PushKind:
        """Now and then a rank skips a step, or leaves a block out."""
        draw = _percentages((self._seed, 7, rank, step), 1 + self.layout.blocks)
        if draw[0] < 2:
            return PushKind.SKIP
        return PushKind.EMPTY if draw[1 + block] < 10 else PushKind.GRADIENT

    def members(self, step: int, block: int) -> tuple[tuple[int, int], ...]:
        """Who contributes to a step of a block, as (rank, weight), in the order in which they are summed."""
        return tuple((rank, 1) for rank in range(self.spec.ranks))

    def known(self, version: int) -> bool:
        """Whether that version of all blocks can be computed."""
        return True

    def gradient(self, rank: int, step: int, weights: Array) -> Array:
        """A pure function of what a worker may depend on."""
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
            # E8 excluded-members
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
    """A block's optimizer, which remembers."""

    def __init__(self, optimizer: OptimizerSpec, weights: Array) -> None:
        self._optimizer = optimizer
        self.state: State = optimizer.first_state(weights.size)
        """Replaced at each update, never written to."""

    def update(self, weights: Array, gradient: Array, changed: float | None = None) -> Array:
        """`changed`: another learning rate than the optimizer's own."""
        rate = self._optimizer.learning_rate if changed is None else changed
        after, self.state = self._optimizer.textbook(weights, gradient, self.state, rate)
        return after
