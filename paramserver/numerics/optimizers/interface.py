"""Defines the base class of server-side optimizers, and the helpers that they share.

An optimizer updates one *block*, a slice of the model's weights, at a time. It can keep two kinds of state for each
block. *Slots* are fp32 arrays of the block's size, such as momentum. *Scalars* are fp64 numbers, such as an update
count.

Each optimizer is a subclass of `OptimizerSpec` in its own module, and is listed in `OPTIMIZERS`. Clients, servers,
checkpoints and the command line need no other change to support it (see docs/internals/extending.md).

Every replica must compute bit-identical weights (S13 deterministic-arithmetic), so `update` follows these rules:

- It uses only elementwise `+ - * /` and `sqrt`, in a fixed order, and rounds after each operation.
- It uses no reductions, `pow` or BLAS. Its result does not depend on threads, alignment or chunk length.
- It writes every NaN with the same bit pattern.
- It does not modify its inputs. The only exception is that the caller may ask for slots to be updated in place.

Hyperparameters are sent as float32. They are rounded to float32 on construction, so an optimizer is unchanged by
encoding and decoding.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeAlias

import numpy as np

from paramserver.common.errors import Problem
from paramserver.numerics import codecs, kernels
from paramserver.numerics.codecs import Values
from paramserver.numerics.codecs import canonicalise as canonicalise
from paramserver.numerics.types import FLOAT, Flat, float32

CHUNK_ELEMENTS = 131_072
"""The number of elements that are processed at once.

Arrays of 512 KiB stay in the CPU cache between NumPy operations. Each operation is still long enough that reacquiring
the GIL afterwards costs little in comparison.
"""

SQUARED_MAX = 2.0**63
"""The largest gradient for an optimizer that squares it. Its square is a quarter of the range of float32."""

State: TypeAlias = tuple[tuple[Flat, ...], tuple[float, ...]]
"""The optimizer state of one block, as (slots, scalars)."""


@dataclass(slots=True)
class Checksum:
    """Receives the CRC32C of the new weights if the C extension computes it during the update.

    Otherwise `crc` stays None.
    """

    crc: int | None = None


@dataclass(slots=True, kw_only=True)  # A frozen class takes several times longer to create.
class Update:
    """The inputs and outputs of one update of a block. All arrays are one-dimensional and have the block's size.

    Attributes:
        weights: The current weights, which are only read.
        gradient: The sum of the ranks' gradients, which is only read. It may still be encoded.
        count: The number by which the gradient is divided.
        slots: One array for each name in the optimizer's `slots`.
        scalars: One number for each name in the optimizer's `scalars`.
        out: Receives the new weights. It must not share memory with any input.
        slots_out: Receive the new slots. They may be the same arrays as `slots`.
        learning_rate: Overrides the optimizer's learning rate, unless it is None.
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
        """Return a slice of the gradient as float32. An encoded gradient is decoded into `scratch`."""
        return codecs.piece(self.gradient, part, scratch)


class OptimizerSpec(ABC):
    """An optimizer and its hyperparameters.

    Each subclass is a frozen dataclass whose fields are the hyperparameters, which are floats or booleans. The first
    field must be `learning_rate`. There must also be a field `weight_decay`, because clients read it when they freeze
    tensors.
    """

    __slots__ = ()

    learning_rate: float
    weight_decay: float

    kind: ClassVar[str]
    """The optimizer's name in flags, checkpoints and network messages. It must never change."""
    slots: ClassVar[tuple[str, ...]] = ()
    """The names, as used in checkpoints, of the fp32 state arrays of each block. The arrays start as zeros."""
    scalars: ClassVar[Mapping[str, float]] = {}
    """The names and initial values of the fp64 state numbers of each block. There may be at most six."""
    usual_rates: ClassVar[Mapping[str, float]]
    """A suitable learning rate for each of the example networks that `paramserver worker` trains."""
    known_answer: ClassVar[str]
    """The digest of the results that the optimizers in `examples()` compute from fixed inputs.
    `paramserver/server/known_answers.py` checks it.

    The digest changes only if `update` changes. It must be the same on all servers, or they would compute different
    weights.
    """

    if TYPE_CHECKING:
        # Every subclass can be constructed from a learning rate alone, or from the result of `numbers()`.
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
        """Return the hyperparameters by name, in the order of the fields."""
        return {field: getattr(self, field) for field in self._fields()}

    @classmethod
    def of(cls, numbers: Mapping[str, float]) -> Self:
        """Create an optimizer from the result of `numbers()`, in which booleans may be given as 0 and 1.

        A missing hyperparameter gets its default, because an earlier release may not have stored it. Raises ValueError,
        with the expected names, if a name is unknown or `learning_rate` is missing.
        """
        known = cls.examples()[0].numbers()
        if "learning_rate" not in numbers or not numbers.keys() <= known.keys():
            raise ValueError(f"{cls.kind} with {', '.join(known)}")
        return cls(**{name: bool(one) if isinstance(known[name], bool) else one for name, one in numbers.items()})

    @classmethod
    def _fields(cls) -> tuple[str, ...]:
        kind: Any = cls  # every subclass is a dataclass
        return tuple(field.name for field in fields(kind))

    @classmethod
    @abstractmethod
    def examples(cls) -> tuple[Self, ...]:
        """Return instances that together exercise every hyperparameter.

        `known_answer` is the digest of their results.
        """

    def validate(self) -> list[Problem]:
        """Return all problems of the hyperparameters. By default, each must be finite and not negative."""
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
        """Return the hyperparameters that cannot change after the model is created, under their names in PyTorch."""

    def largest_gradient(self) -> float:
        """Return the largest magnitude of a gradient that does not overflow an update, or infinity if none does.

        The default suits an optimizer that squares the gradient.
        """
        return SQUARED_MAX

    def first_state(self, elements: int) -> State:
        """Return the initial slots and scalars of a block with this many elements."""
        return tuple(np.zeros(elements, FLOAT) for _ in self.slots), tuple(self.scalars.values())

    @abstractmethod
    def update(self, update: Update) -> tuple[float, ...]:
        """Write `update.out` and `update.slots_out`, and return the block's new scalars."""

    def update_tensor(self, update: Update, updates: int) -> None:
        """Update a slice of a tensor in a model with parameter groups. The tensor has had `updates` updates so far.

        This sets `update.scalars`. The hyperparameters may differ from those of earlier updates. Such a change has the
        same effect as in PyTorch.
        """
        update.scalars = self.scalars_after(updates)
        self.update(update)

    def scalars_after(self, updates: int) -> tuple[float, ...]:
        """Return the scalars after `updates` updates with these hyperparameters.

        By default, every scalar equals `updates`.
        """
        return (float(updates),) * len(self.scalars)

    @abstractmethod
    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        """Return the new weights and state for a mean gradient, using a simple reference implementation.

        The reference follows the formula with plain NumPy on entire arrays, and shares no code with `update`. The
        results of both must be bit-identical. Tests, the simulator and `paramserver chaos` check this.
        """


def _shortest(value: float) -> str:
    """Format a float32 without rounding noise, for example as 0.004 instead of 0.004000000189989805."""
    if isinstance(value, bool):
        return str(value)
    texts = (f"{value:.{digits}g}" for digits in range(6, 10))
    return next((text for text in texts if float32(float(text)) == value), repr(value))


def decimal(value: float) -> float:
    """Return the shortest decimal number that rounds to the same float32, for example 0.9 for 0.8999999761581421."""
    return float(str(np.float32(value)))


# --- helpers for implementations of `update` --------------------------------------------------------------------------


class _Scratch(threading.local):
    """Two temporary arrays per thread, which all optimizers share.

    They are shared because a server has one optimizer per model and Raft group. Separate arrays for a thousand
    optimizers would take a gigabyte.
    """

    def __init__(self) -> None:
        self.chunks = (np.empty(CHUNK_ELEMENTS, FLOAT), np.empty(CHUNK_ELEMENTS, FLOAT))


_scratch = _Scratch()


def scratch(elements: int) -> tuple[Flat, Flat]:
    """Return two temporary arrays of at most CHUNK_ELEMENTS elements.

    The next update on this thread overwrites them.
    """
    first, second = _scratch.chunks
    return first[:elements], second[:elements]


def fused(loop: str, update: Update, decay: np.float32, rate: np.float32, *numbers: np.float32 | bool) -> bool:
    """Run the update with the C function `loop` of `kernels/optimizers.c`, and return True.

    If the C extension is missing or cannot handle these arrays, do nothing and return False. The caller then uses
    NumPy.
    """
    if not codecs.compiled(update.gradient, update.weights, update.out, *update.slots, *update.slots_out):
        return False
    arrays = (*codecs.raw(update.gradient), update.weights, update.slots, update.out, update.slots_out)
    crc = kernels.native.update(loop, (update.count, decay, rate, *numbers), *arrays, update.checksum is not None)
    if update.checksum is not None:
        update.checksum.crc = crc
    return True


def mean(gradient: Flat, count: float, weights: Flat, weight_decay: np.float32, scratch: Flat, spare: Flat) -> Flat:
    """Return `gradient / count + weight_decay * weights`.

    The result is written to `scratch`, which may be the same array as `gradient`. If `count` is 1 and there is no
    decay, `gradient` itself is returned. `spare` is used as temporary storage.
    """
    if count != 1:
        gradient = np.divide(gradient, np.float32(count), out=scratch)
    if weight_decay != 0:
        np.multiply(weights, weight_decay, out=spare)
        gradient = np.add(gradient, spare, out=scratch)
    return gradient
