"""Fills the caller's `out` arrays with either all of the weights or none of them.

Received blocks are kept by reference, and are copied into `out` only after the last block arrives. A call that fails or
times out before then has written nothing. This needs no extra copy, but the call temporarily uses memory for one more
model in its transfer encoding.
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
"""Up to this many elements, copying directly is faster than starting a thread for the copy."""


class Target(Protocol):
    """The destination of received weights. The versions and the age are set after all blocks have arrived."""

    flat: Any
    """The flat storage, which is either `Values` or `HeldBlocks`."""
    version: int
    versions: tuple[int, ...]
    clocks: tuple[int, ...]
    age_ms: int
    confirmed: bool


class HeldBlocks:
    """Blocks as they were received, by number."""

    __slots__ = ("blocks",)

    def __init__(self) -> None:
        self.blocks: dict[int, Values] = {}


class HeldWeights:
    """A `Target` that keeps blocks until `deliver()` copies them to `out`. Any thread may deliver them."""

    def __init__(self, layout: Layout, out: Tensors) -> None:
        self.flat = HeldBlocks()
        self.version = 0
        self.versions: tuple[int, ...] = ()
        self.clocks: tuple[int, ...] = ()
        self.age_ms = 0
        self.confirmed = True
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
                out.clocks, out.confirmed = self.clocks, self.confirmed
                self.flat.blocks = {}
        return out


@dataclass(frozen=True, slots=True)
class Delivery:
    """The final stage of a call with an `out` argument.

    `make` copies the weights into `out` and returns the call's result. If `brief` is true, the copy is fast enough to
    run on the event loop instead of in a thread. `catch_up` makes the copy wait for the GPU work that the calling
    thread has queued.
    """

    make: Callable[[Any], Tensors]
    brief: bool = False
    catch_up: Callable[[], None] = lambda: None

    async def of(self, arrived: Target) -> Tensors:
        """Copy the weights. Neither a timeout nor Ctrl-C interrupts the copy."""
        return self.make(arrived) if self.brief else await to_its_end(lambda: self.make(arrived))
