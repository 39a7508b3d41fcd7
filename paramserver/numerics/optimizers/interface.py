"""What an optimizer is: its parameters, what it keeps of a block beside the weights, and one update of one block.

A subclass says all of it in a file of its own, and OPTIMIZERS lists it: clients, servers, checkpoints and the command
line know optimizers by nothing else (docs/internals/extending.md).

Invariants (S13 deterministic-arithmetic): `update` uses only elementwise + - * / sqrt in a fixed order of operations,
each rounded once; no reductions, no pow, no BLAS, nothing that depends on threads, alignment or the length of a chunk:
every replica computes the same bits. A NaN is written in one form only. Inputs are never written to, unless an output
is the same array as its own input (slots may be updated in place; weights never are). Parameters are float32, as they
travel, so an optimizer equals itself after a round trip. Must not know: versions, steps, commands, where buffers come
from.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeAlias

import numpy as np

from paramserver.common.errors import Problem
from paramserver.numerics import codecs, kernels
from paramserver.numerics.codecs import Values
from paramserver.numerics.codecs import canonicalise as canonicalise
from paramserver.numerics.types import FLOAT, Flat, float32

CHUNK_ELEMENTS = 131_072
"""Elements worked on at once: arrays of 512 KiB stay in cache from one operation to the next, and each operation is
long enough that taking back the interpreter's lock after it costs little."""

State: TypeAlias = tuple[tuple[Flat, ...], tuple[float, ...]]
"""What an optimizer keeps of a block: its slots, its scalars."""


@dataclass(slots=True)
class Checksum:
    """Receives the CRC32C of the new weights if the update computes it in passing. Otherwise it stays None."""

    crc: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One update of a block of n elements.

    weights, gradient: (n,), read only. gradient is the sum over contributions, which may be encoded; it is divided by
        `count`.
    slots: one (n,) array for each of the optimizer's `slots`; `slots_out` may be the same arrays.
    scalars: fp64 state of the block, one for each of the optimizer's `scalars`.
    learning_rate: overrides the optimizer's own when given.
    out: (n,), receives the new weights; shares no memory with any input.
    """

    weights: Flat
    gradient: Values
    count: float
    slots: tuple[Flat, ...]
    scalars: tuple[float, ...]
    out: Flat
    slots_out: tuple[Flat, ...]
    learning_rate: float | None = None
    checksum: Checksum | None = None

    def gradient_part(self, part: slice, scratch: Flat) -> Flat:
        """Elements of the gradient: as they are, or decoded into `scratch`."""
        return codecs.piece(self.gradient, part, scratch)


class OptimizerSpec(ABC):
    """An optimizer with its parameters. Subclasses are frozen dataclasses whose fields are the parameters: numbers and
    flags, `learning_rate` first. `weight_decay` is one of them, because clients that freeze tensors ask for it."""

    __slots__ = ()

    learning_rate: float
    weight_decay: float

    kind: ClassVar[str]
    """Its name in flags, checkpoints and on the wire. Never changes."""
    slots: ClassVar[tuple[str, ...]] = ()
    """The fp32 arrays that it keeps beside a block's weights, by their names in checkpoints; zeros at first."""
    scalars: ClassVar[Mapping[str, float]] = {}
    """The fp64 numbers that it keeps of each block, and what they are at first; no more than six."""
    usual_rates: ClassVar[Mapping[str, float]]
    """Learning rates that suit the bundled networks (`paramserver worker`), by network."""
    known_answer: ClassVar[str]
    """Digest of what `examples` make of fixed inputs, on every machine (`paramserver/server/known_answers.py`). Changes
    only together with `update`, which then computes other weights than servers of before."""

    if TYPE_CHECKING:
        # Of every subclass: the learning rate is enough, and what `numbers` gave makes an equal one.
        def __init__(self, learning_rate: float, **numbers: float) -> None: ...

    def __post_init__(self) -> None:
        for field in self._fields():
            value = getattr(self, field)
            if not isinstance(value, bool):
                object.__setattr__(self, field, float32(value))

    def __str__(self) -> str:
        shown = (f"{field}={_shortest(getattr(self, field))}" for field in self._fields())
        return f"{type(self).__name__}({', '.join(shown)})"

    def numbers(self) -> dict[str, float | bool]:
        """The parameters by name, in their order."""
        return {field: getattr(self, field) for field in self._fields()}

    @classmethod
    def of(cls, numbers: Mapping[str, float]) -> Self:
        """The one that gave these `numbers`, whose flags may be 0 and 1. What an earlier version did not know yet has
        its default. Raises ValueError, which says what was expected."""
        known = cls.examples()[0].numbers()
        if "learning_rate" not in numbers or not numbers.keys() <= known.keys():
            raise ValueError(f"{cls.kind} with {', '.join(known)}")
        return cls(**{name: bool(one) if isinstance(known[name], bool) else one for name, one in numbers.items()})

    @classmethod
    def _fields(cls) -> tuple[str, ...]:
        kind: Any = cls  # a dataclass, as every subclass is
        return tuple(field.name for field in fields(kind))

    @classmethod
    @abstractmethod
    def examples(cls) -> tuple[Self, ...]:
        """Some that together use every parameter; `known_answer` is what they compute."""

    def validate(self) -> list[Problem]:
        """Of the parameters, every problem at once. Here: all are finite and not negative."""
        return list(self._number_problems())

    def _number_problems(self, *, below_one: tuple[str, ...] = ()) -> Iterator[Problem]:
        for field, value in self.numbers().items():
            if isinstance(value, bool):
                continue
            if field in below_one:
                if not 0.0 <= value < 1.0:
                    yield Problem(f"optimizer.{field}", "a number >= 0 and < 1", repr(value))
            elif not (math.isfinite(value) and value >= 0.0):
                yield Problem(f"optimizer.{field}", "a finite number >= 0", repr(value))

    @abstractmethod
    def in_torch(self) -> dict[str, Any]:
        """Under the names of PyTorch's parameter groups: what is fixed once the model is there."""

    def first_state(self, elements: int) -> State:
        """What it keeps of a block of that many elements before its first update."""
        return tuple(np.zeros(elements, FLOAT) for _ in self.slots), tuple(self.scalars.values())

    @abstractmethod
    def update(self, update: Update) -> tuple[float, ...]:
        """Write `out` and `slots_out`; returns the block's new scalars."""

    def update_tensor(self, update: Update, updates: int) -> None:
        """Update part of one tensor of a model with parameter groups, which has had `updates` updates so far. The
        hyperparameters may differ from those of earlier updates, and act as they do in PyTorch."""
        self.update(replace(update, scalars=self.scalars_after(updates)))

    def scalars_after(self, updates: int) -> tuple[float, ...]:
        """The scalars after so many updates with these hyperparameters. By default each one counts the updates."""
        return (float(updates),) * len(self.scalars)

    @abstractmethod
    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        """What `update` must give, bit by bit, of the mean gradient: plain NumPy on whole arrays, in the order of the
        formula. It shares no code with `update`; tests, the simulator and `paramserver chaos` compare with it."""


def _shortest(value: float) -> str:
    """As a person would write a float32: 0.004, not 0.004000000189989805."""
    if isinstance(value, bool):
        return str(value)
    texts = (f"{value:.{digits}g}" for digits in range(6, 10))
    return next((text for text in texts if float32(float(text)) == value), repr(value))


def decimal(value: float) -> float:
    """The shortest number that is that float32: 0.9, which a float32 is not."""
    return float(str(np.float32(value)))


# --- for kernels ----------------------------------------------------------------------------------------------------


class _Scratch(threading.local):
    """Two temporary chunks for each thread that updates. An optimizer has none of its own: there is one for each model
    and group, and a thousand of them would hold a gigabyte."""

    def __init__(self) -> None:
        self.chunks = (np.empty(CHUNK_ELEMENTS, FLOAT), np.empty(CHUNK_ELEMENTS, FLOAT))


_scratch = _Scratch()


def scratch(elements: int) -> tuple[Flat, Flat]:
    """Two arrays of up to CHUNK_ELEMENTS, overwritten by the next update on this thread."""
    first, second = _scratch.chunks
    return first[:elements], second[:elements]


def fused(loop: str, update: Update, decay: np.float32, rate: np.float32, *numbers: np.float32 | bool) -> bool:
    """Run the update as that loop of `kernels/optimizers.c`. Returns False, with nothing done, if NumPy must do it."""
    if not codecs.compiled(update.gradient, update.weights, update.out, *update.slots, *update.slots_out):
        return False
    arrays = (*codecs.raw(update.gradient), update.weights, update.slots, update.out, update.slots_out)
    crc = kernels.native.update(loop, (update.count, decay, rate, *numbers), *arrays, update.checksum is not None)
    if update.checksum is not None:
        update.checksum.crc = crc
    return True


def mean(gradient: Flat, count: float, weights: Flat, weight_decay: np.float32, scratch: Flat, spare: Flat) -> Flat:
    """gradient / count + weight_decay * weights: in `scratch` (where the gradient may be), or the gradient itself where
    nothing changes it. `spare` is overwritten."""
    if count != 1:
        gradient = np.divide(gradient, np.float32(count), out=scratch)
    if weight_decay != 0:
        np.multiply(weights, weight_decay, out=spare)
        gradient = np.add(gradient, spare, out=scratch)
    return gradient
