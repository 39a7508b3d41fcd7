"""Owns the GPU memory and the page-locked memory through which one model handle copies arrays.

Unlocking memory may wait for all work on the GPU. `close` therefore does it at a moment that the user has chosen.
Otherwise, the garbage collector would do it in the middle of unrelated code.

The host memory is ordinary memory that `cudaHostRegister` locks, so results that refer to it stay valid after `close`.
Freeing memory from `cudaHostAlloc` would leave dangling arrays.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Protocol, TypeVar

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec
from paramserver.worker.device import Device, of_number
from paramserver.worker.device.backend import Backend
from paramserver.worker.device.caller import run_without_new_context
from paramserver.worker.device.outgoing import Outgoing
from paramserver.worker.device.spread import Spread


class Buffers(Protocol):
    def close(self) -> None: ...


B = TypeVar("B", bound=Buffers)


class Staging:
    """Allocates the buffers for each GPU on first use. All calls must pass the same layout and frozen tensors."""

    def __init__(self) -> None:
        self._outgoing: dict[tuple[int, Codec], Outgoing] = {}
        self._spreads: dict[int, Spread] = {}
        self._buffers: weakref.WeakSet[Buffers] = weakref.WeakSet()
        self._backends: weakref.WeakSet[Backend] = weakref.WeakSet()
        """A backend stays alive for as long as any of its page-locked arrays."""

    def outgoing(self, number: int, layout: Layout, codec: Codec, frozen: Collection[str]) -> Outgoing:
        """Return the buffers for gradients on this GPU. Raises DeviceFailed."""
        if (number, codec) not in self._outgoing:
            self._outgoing[number, codec] = self.own(Outgoing(layout, codec, self.backend(of_number(number)), frozen))
        return self._outgoing[number, codec]

    def spread(self, number: int, layout: Layout) -> Spread:
        """Return the buffers for weights on this GPU. Raises DeviceFailed."""
        if number not in self._spreads:
            self._spreads[number] = self.own(Spread(layout, self.backend(of_number(number))))
        return self._spreads[number]

    def backend(self, device: Device) -> Backend:
        """Create a backend whose memory `close` unlocks. Raises DeviceFailed."""
        self._backends.add(backend := device.backend())
        return backend

    def own(self, buffers: B) -> B:
        """Make `close` close these buffers too, if they still exist then."""
        self._buffers.add(buffers)
        return buffers

    def close(self) -> None:
        """Free the device memory and unlock the host memory. This never raises."""
        if self._backends:
            run_without_new_context(self._close)

    def _close(self) -> None:
        for one in (*self._buffers, *self._backends):
            one.close()
        self._outgoing.clear()
        self._spreads.clear()
