"""Puts weights into arrays of the caller's: all of them, or none.

What a call receives for an `out` is kept by reference, as it came, and copied only when every block is there: a call
that ends early has written nothing. This takes no further pass over the bytes, but while the call runs it takes the
memory of one more model, encoded as it was sent. Must not know: streams, versions of the protocol, devices.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Values, floats
from paramserver.worker.concurrency.user_threads import to_its_end
from paramserver.worker.types.tensors import NO_VERSION, Tensors

BRIEF_ELEMENTS = 1 << 18
"""Copying so many takes less time than starting a thread for it."""


class Target(Protocol):
    """Where weights are put as they are received, and their versions and age once all were."""

    flat: Any
    """Values | HeldBlocks"""
    version: int
    versions: tuple[int, ...]
    clocks: tuple[int, ...]
    age_ms: int


class HeldBlocks:
    """Blocks as they were received, by number."""

    __slots__ = ("blocks",)

    def __init__(self) -> None:
        self.blocks: dict[int, Values] = {}


class HeldWeights:
    """A `Target` that holds blocks back from `out` until `deliver()`, which any thread may call once all are there."""

    def __init__(self, layout: Layout, out: Tensors) -> None:
        self.flat = HeldBlocks()
        self.version = 0
        self.versions: tuple[int, ...] = ()
        self.clocks: tuple[int, ...] = ()
        self.age_ms = 0
        self.out = out
        self._layout = layout
        self._lock = threading.Lock()

    def deliver(self) -> Tensors:
        """Fill `out` and return it. A second call changes nothing."""
        out = self.out
        with self._lock:
            if self.flat.blocks or not self._layout.blocks:
                out.version, out.versions = NO_VERSION, ()
                for block, values in self.flat.blocks.items():
                    floats(values, out.flat[self._layout.block_slice(block)])
                out.version, out.versions, out.age_ms = self.version, self.versions, self.age_ms
                out.clocks = self.clocks
                self.flat.blocks = {}
        return out


@dataclass(frozen=True, slots=True)
class Delivery:
    """The last part of a call that was given an `out`: `make` copies the weights there, and returns the call's result.
    `brief`: so quickly that it needs no thread of its own."""

    make: Callable[[Any], Tensors]
    brief: bool = False

    async def of(self, arrived: Target) -> Tensors:
        """Copy. Neither a deadline nor Ctrl-C ends this halfway."""
        return self.make(arrived) if self.brief else await to_its_end(lambda: self.make(arrived))
