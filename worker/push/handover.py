"""A step whose gradients are given tensor by tensor, so that its first blocks are sent while later gradients are still
being computed.

    step = model.begin()
    step.put("head.weight", gradient)           # as soon as it is there
    weights = step.finish().result()            # when all were put

Owns which tensors of one step were put. Invariants: a tensor is put once; a block is sent when every tensor in it was
put and all blocks before it were sent, and its bytes do not change until the step is done; where the whole gradient
must be checked before the first block is sent (S10 whole-gradient-decisions), nothing is sent before `finish`. Must not
know: streams, the caller's threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np

from paramserver.wire.frames import PushKind
from paramserver.wire.layout import Flat, Layout
from paramserver.wire.listing import listed
from paramserver.worker.device.arrays import on_host
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.pull.destination import Target
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.gradients import GradientPreparer
from paramserver.worker.tables.gradient import NO_ROWS, Payloads, Rows
from paramserver.worker.tensors import Tensors
from paramserver.worker.transport.retry import check_timeout


class BlockProgress:
    """Which blocks are complete. Counts their elements, so every tensor must be added exactly once."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._left = [layout.block_elements(block) for block in range(layout.blocks)]
        self._given: set[int] = set()

    def add(self, place: slice, *, zeros: bool = False) -> list[int]:
        """Count these elements of the flat space, and return the blocks that this completes. `zeros`: a frozen tensor,
        for which no gradient is given."""
        whole = []
        for block in self._layout.blocks_of(place):
            bounds = self._layout.block_slice(block)
            low, high = max(place.start, bounds.start), min(place.stop, bounds.stop)
            self._left[block] -= high - low
            if not zeros:
                self._given.add(block)
            if not self._left[block]:
                whole.append(block)
        return whole

    @property
    def open(self) -> list[int]:
        """Blocks that are not complete."""
        return [block for block, left in enumerate(self._left) if left]

    @property
    def empty(self) -> list[int]:
        """Blocks for which no gradient was given."""
        return [block for block in range(len(self._left)) if block not in self._given]


class Handover:
    """An open step that takes gradients tensor by tensor, as returned by `Model.begin`. It is thread-safe.

    Examples:
        ```python
        step = model.begin()
        for name, gradient in backward_pass():
            step.put(name, gradient)
        weights = step.finish().result()
        ```
    """

    def __init__(
        self,
        *,
        step: int,
        preparer: GradientPreparer,
        layout: Layout,
        buffer: Tensors,
        streamed: bool,
        control: StepControl,
        check: Callable[[], None],
        send: Callable[[list[int]], object],
        finish: Callable[[Handover, float | None], Future[Tensors]],
    ) -> None:
        self.step = step
        """The step that is pushed."""
        self.buffer = buffer
        """A float32 array of each tensor's shape, by name. `put(name)` submits what you wrote here."""
        self.streamed = streamed
        """Whether each block is sent as soon as it is complete; otherwise all are sent when `finish` is called."""
        # Of the model that opened it: the first raises Closed and Forked, the second takes the numbers of blocks that
        # are whole, the third gives the step its budget and its future.
        self._check_open = check
        self._send = send
        self._finish = finish
        self._preparer = preparer
        self._control = control
        self._buffers: tuple[set[int], Flat | None] = set(), None
        self._rows = NO_ROWS
        self._pieces = BlockProgress(layout)
        self._places = {tensor.name: layout.tensor_slice(at) for at, tensor in enumerate(layout.spec.tensors)}
        self._missing = dict.fromkeys(self._places)
        self._lock = threading.Lock()
        self._finished = False
        for name in preparer.frozen:
            del self._missing[name]
        # The blocks of buffers stay open until `finish`, which is given their values.
        frozen = [self._places[name] for name in preparer.frozen if self._places[name].start < layout.trained_elements]
        self._ready = {block for place in frozen for block in self._pieces.add(place, zeros=True)}
        self._empty = set(self._ready)  # so far only blocks in which every tensor is frozen
        for place in frozen:
            buffer.flat[place] = 0

    @property
    def missing(self) -> tuple[str, ...]:
        """The tensors that have not been put yet, in the model's order."""
        return tuple(self._missing)

    def put(self, name: str, gradient: Any = None) -> None:
        """Submit one tensor's final gradient. A block is sent as soon as all its tensors have been put.

        Args:
            name: The tensor's name.
            gradient: A float array of the tensor's shape (NumPy, CuPy or DLPack), which is copied. If None,
                `buffer[name]` is used without a copy.

        Raises:
            InvalidArgument: The tensor is unknown or frozen, or the array has the wrong shape or type.
            NonFinite: The model's policy rejects the values. You can put this tensor again.
            FailedPrecondition: The tensor was already put, or the step is finished.
        """
        self._check_open()
        with self._lock:
            self._check(name)
            if gradient is not None:
                self._copy(name, gradient)
            place = self._places[name]
            if self.streamed:
                self._preparer.check_tensor(self.buffer.flat, place, self.step)
            del self._missing[name]
            whole = self._pieces.add(place)
            if whole and self.streamed:
                self._send(whole)

    def finish(
        self,
        *,
        partial: bool = False,
        timeout: float | None = None,
        buffers: Mapping[str, Any] | None = None,
        rows: Rows | None = None,
    ) -> Future[Tensors]:
        """Finish the step.

        Args:
            partial: Allow missing tensors, as in `Model.push_pull`.
            timeout: Seconds, as in `Model.push_pull`.
            buffers: New values of buffers, as in `Model.push_pull`.
            rows: The keys and gradients of each table, as in `Model.push_pull`.

        Returns:
            A future of the weights after the step, like the future of `Model.push_pull`.

        Raises:
            InvalidArgument: A tensor is missing or an argument is invalid. The step stays open.
            NonFinite: A check of the complete gradient failed. Nothing was sent, so begin the step again.
            NormTooLarge: The norm exceeds `reject_norm`. Nothing was sent, so begin the step again.
            FailedPrecondition: The step is already finished.
        """
        self._check_open()
        with self._lock:
            if self._finished:
                raise FailedPrecondition(f"step {self.step} was finished before", "begin() another one")
            if self._missing and not partial:
                named = listed(f"tensor {name!r}: expected a gradient, received nothing" for name in self._missing)
                raise InvalidArgument(named, "put() it, or finish(partial=True), which counts it as zeros")
            self._rows = self._preparer.rows(rows, partial=partial, step=self.step)
            if len(self._missing) == len(self._places) - len(self._preparer.frozen) and not self._rows.batches:
                raise InvalidArgument("no tensor was put", "expected at least one")
            if timeout is not None:
                check_timeout(timeout, f"step {self.step}")
            self._buffers = self._preparer.buffers(buffers)
            for name in self._missing:
                self.buffer.flat[self._places[name]] = 0
            self._empty.update(self._pieces.empty)
            self._finished = True
            return self._finish(self, timeout)

    def _arrays(self) -> Mapping[str, Any]:
        """The tensors that were put, as `push_pull` takes them."""
        if not self._missing and not self._preparer.frozen:
            return self.buffer
        return {
            name: array
            for name, array in self.buffer.items()
            if name not in self._missing and name not in self._preparer.frozen
        }

    # --- for Model, on the loop

    def _begin(self, engine: Engine, target: Target) -> None:
        self._control.leave_out(self._positions(self._preparer.frozen))
        engine.begin(self.step, PushKind.GRADIENT, self.buffer.flat, target, self._empty, self._ready, self._control)

    def _positions(self, names: Collection[str]) -> set[int]:
        return {at for at, name in enumerate(self._places) if name in names} if names else set()

    def _end(self, engine: Engine, rows: Sequence[Payloads] = ()) -> None:
        given, values = self._buffers
        absent = (self._positions(self._preparer.frozen) | self._positions(self._missing)) - given
        self._control.submit(absent, values, rows)
        engine.hand_over(self._pieces.open)

    def _check(self, name: str) -> None:
        if self._finished:
            raise FailedPrecondition(f"tensor {name!r}: step {self.step} is finished", "begin() another one")
        if name in self._missing:
            return
        if name not in self._places:
            raise InvalidArgument(f"tensor {name!r}: expected one of the model, received an unknown one")
        if name in self._preparer.frozen:
            raise InvalidArgument(f"tensor {name!r}: expected no gradient, because it is frozen")
        raise FailedPrecondition(
            f"tensor {name!r} was put before in step {self.step}", "sum the gradients first, and put each tensor once"
        )

    def _copy(self, name: str, gradient: Any) -> None:
        array, view = np.asarray(on_host({name: gradient})[name]), self.buffer[name]
        if array.shape != view.shape:
            raise InvalidArgument(f"tensor {name!r}: expected shape {view.shape}, received shape {array.shape}")
        if array.dtype.kind != "f":
            raise InvalidArgument(f"tensor {name!r}: expected floats, received {array.dtype}")
        with np.errstate(all="ignore"):  # what float32 cannot hold is infinite, which is judged as such
            np.copyto(view, array, casting="same_kind")
