"""Takes the gradient of one step tensor by tensor, so that it is sent during the backward pass.

Some checks, such as `reject_norm`, need the complete gradient. If such a check is enabled, a `Handover` sends nothing
before `finish` (S10 whole-gradient-decisions).

`put` does not wait for a CuPy array. It starts the copy, and a later `put` or `finish` submits the tensor once it has
arrived on the host.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.numerics.types import Codec, Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.device.arrays import on_host
from paramserver.worker.device.caller import is_cupy
from paramserver.worker.device.outgoing import Outgoing, TensorCopy
from paramserver.worker.pull.destination import Target
from paramserver.worker.push.block_progress import BlockProgress
from paramserver.worker.push.control import StepControl
from paramserver.worker.tables.gradient import NO_ROWS, Payloads, Rows
from paramserver.worker.transport.retry import check_timeout
from paramserver.worker.types.tensors import Tensors


class _Steps(Protocol):
    """The methods of `ModelSteps` that a `Handover` calls."""

    def _finish(self, opened: Handover, timeout: float | None) -> Future[Tensors]: ...


class _Arriving(NamedTuple):
    name: str
    outgoing: Outgoing
    copy: TensorCopy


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

    def __init__(self, handle: Handle, steps: _Steps, buffer: Tensors, control: StepControl, target: Target) -> None:
        preparer, layout = handle.preparer, handle.engine.layout
        self.step = handle.engine.step
        """The step that is pushed."""
        self.buffer = buffer
        """A float32 array of each tensor's shape, by name. `put(name)` submits what you wrote here."""
        self._views = dict(buffer)
        self.streamed = preparer.piecewise
        """Whether each block is sent as soon as it is complete; otherwise all are sent when `finish` is called."""
        self._handle = handle
        self._steps = steps
        self._engine = handle.engine
        self._preparer = preparer
        self._target = target
        self._control = control
        self._buffer_values: tuple[set[int], Flat | None] = set(), None
        self._rows = NO_ROWS
        self._pieces = BlockProgress(layout)
        self._places = {tensor.name: layout.tensor_slice(at) for at, tensor in enumerate(layout.spec.tensors)}
        self._missing = dict.fromkeys(self._places)
        self._arriving: deque[_Arriving] = deque()
        """The CuPy arrays that were put, and are not in `buffer` yet."""
        self._rejected: dict[str, NonFinite] = {}
        """The errors of such arrays, which `finish` reports."""
        self._lock = threading.Lock()
        self._finished = False
        for name in preparer.frozen:
            del self._missing[name]
        # The blocks that hold buffers are not sent until `finish`, which receives the buffers' values.
        frozen = [self._places[name] for name in preparer.frozen if self._places[name].start < layout.trained_elements]
        self._ready = {block for place in frozen for block in self._pieces.add(place, zeros=True)}
        self._empty = set(self._ready)  # At this point, these are the blocks that hold only frozen tensors.
        for place in frozen:
            buffer.flat[place] = 0

    @property
    def missing(self) -> tuple[str, ...]:
        """The tensors that have not been put yet, in the model's order."""
        return tuple(self._missing)

    def put(self, name: str, gradient: Any = None) -> None:
        """Submit one tensor's final gradient. A block is sent as soon as all its tensors have been put.

        A CuPy array is copied without waiting for the GPU, so only later work on the current stream may change it. Its
        values appear in `buffer` and are checked by the time of `finish`, which raises `NonFinite` in place of `put`.

        Args:
            name: The tensor's name.
            gradient: A float array of the tensor's shape (NumPy, CuPy or DLPack), which is copied. If None,
                `buffer[name]` is used without a copy, and must not change until the step is done.

        Raises:
            InvalidArgument: The tensor is unknown or frozen, or the array has the wrong shape or type.
            NonFinite: The model's policy rejects the values. You can put this tensor again.
            FailedPrecondition: The tensor was already put, or the step is finished.
            DeviceFailed: Copying from a GPU failed. This tensor was not put.
        """
        self._handle.check()
        with self._lock:
            self._check(name)
            self._receive_arrived()
            given = self.buffer.get(name) if gradient is None else gradient
            if is_cupy(given):
                self._start_copy(name, given)
                self.buffer[name] = self._views[name]
                del self._missing[name]
                return
            if given is not self._views[name]:
                self._copy(name, given)
                self.buffer[name] = self._views[name]
            self._check_values(name)
            del self._missing[name]
            self._send(name)

    def _check_values(self, name: str) -> None:
        if self.streamed:
            self._preparer.check_tensor(self.buffer.flat, self._places[name], self.step)

    def _send(self, name: str) -> None:
        """Send the blocks that this tensor completes, if the step is streamed."""
        whole = self._pieces.add(self._places[name])
        if whole and self.streamed:
            self._engine.hand_over(whole)

    def _start_copy(self, name: str, array: Any) -> None:
        with self._preparer.outgoing(int(array.device.id), Codec.FP32).abandoned_on_failure() as outgoing:
            self._arriving.append(_Arriving(name, outgoing, outgoing.copy(name, array)))

    def _receive_arrived(self) -> None:
        while self._arriving and self._arriving[0].copy.done():
            name, _, copy = self._arriving[0]
            self.buffer.flat[self._places[name]] = copy.values
            try:
                self._check_values(name)
            except NonFinite as error:  # Raising it here would make the failing call depend on the GPU's speed.
                self._rejected[name] = error
            self._arriving.popleft()
            if name not in self._rejected:
                self._send(name)

    def _receive_all(self) -> None:
        """Wait for all CuPy arrays. If any are rejected, mark them as missing and raise the first error."""
        for outgoing in {one.outgoing for one in self._arriving}:
            outgoing.wait()
        self._receive_arrived()
        if rejected := self._rejected:
            self._missing = {name: None for name in self._places if name in self._missing or name in rejected}
            self._rejected = {}
            raise next(iter(rejected.values()))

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
            NonFinite: The model's policy rejects some values. If the step is `streamed`, they are in CuPy arrays. The
                step then stays open, and you can put the `missing` tensors again. Otherwise, nothing was sent, so begin
                the step again.
            DeviceFailed: Copying from a GPU failed. The step stays open.
            NormTooLarge: The norm exceeds `reject_norm`. Nothing was sent, so begin the step again.
            FailedPrecondition: The step is already finished.
        """
        self._handle.check()
        with self._lock:
            if self._finished:
                raise FailedPrecondition(f"step {self.step} is already finished", "begin() another one")
            self._receive_all()
            if self._missing and not partial:
                named = listed(f"tensor {name!r}: expected a gradient, received nothing" for name in self._missing)
                raise InvalidArgument(named, "put() it, or finish(partial=True), which leaves it out of the step")
            for name, view in self._views.items():
                if self.buffer.setdefault(name, view) is not view and name not in self._missing:
                    self.buffer[name] = view
                    raise InvalidArgument(
                        f"tensor {name!r} was replaced in the buffer, but put() has not submitted the new value",
                        "assign before put(); another finish() pushes the values that were put",
                    )
            self._rows = self._preparer.rows(rows, partial=partial, step=self.step)
            if len(self._missing) == len(self._places) - len(self._preparer.frozen) and not self._rows.batches:
                raise InvalidArgument("no tensor was put", "expected at least one")
            if timeout is not None:
                check_timeout(timeout, f"step {self.step}")
            self._buffer_values = self._preparer.buffers(buffers)
            self._control.catch_up()
            self._close_missing()
            self._finished = True
            return self._steps._finish(self, timeout)

    def _close_missing(self) -> None:
        self._empty.update(self._pieces.empty)
        for name in self._missing:
            self._clear(self._places[name])

    def _clear(self, place: slice) -> None:
        """Write zeros for a missing tensor in the blocks that it shares with other tensors.

        Blocks that hold only missing tensors are not sent.
        """
        layout = self._engine.layout
        blocks = layout.blocks_of(place)
        for block in {blocks[0], blocks[-1]} - self._empty:
            bounds = layout.block_slice(block)
            self.buffer.flat[max(place.start, bounds.start) : min(place.stop, bounds.stop)] = 0

    def _arrays(self) -> Mapping[str, Any]:
        """Return the tensors that were put, in the form that `push_pull` accepts."""
        if not self._missing and not self._preparer.frozen:
            return self.buffer
        return {
            name: array
            for name, array in self.buffer.items()
            if name not in self._missing and name not in self._preparer.frozen
        }

    # --- for `ModelSteps`

    def _begin(self) -> None:
        self._control.leave_out(self._positions(self._preparer.frozen))
        self._engine.begin(
            self.step, PushKind.GRADIENT, self.buffer.flat, self._target, self._empty, self._ready, self._control
        )

    def _positions(self, names: Collection[str]) -> set[int]:
        return {at for at, name in enumerate(self._places) if name in names} if names else set()

    def _hand_over_trained(self) -> None:
        self._control.leave_out(self._positions(self._preparer.frozen) | self._positions(self._missing))
        self._engine.hand_over([block for block in self._pieces.open if block < self._engine.layout.trained_blocks])

    def _end(self, rows: Sequence[Payloads] = ()) -> None:
        given, values = self._buffer_values
        absent = (self._positions(self._preparer.frozen) | self._positions(self._missing)) - given
        self._engine.meter.gradient_device = self._preparer.device
        self._engine.meter.submit()
        self._control.submit(absent, values, rows)
        self._engine.hand_over(range(self._engine.layout.blocks))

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
            f"tensor {name!r} was already put in step {self.step}", "sum the gradients first, and put each tensor once"
        )

    def _copy(self, name: str, gradient: Any) -> None:
        array, view = np.asarray(on_host({name: gradient})[name]), self._views[name]
        if array.shape != view.shape:
            raise InvalidArgument(f"tensor {name!r}: expected shape {view.shape}, received shape {array.shape}")
        if array.dtype.kind != "f":
            raise InvalidArgument(f"tensor {name!r}: expected floats, received {array.dtype}")
        with np.errstate(all="ignore"):  # Values that overflow float32 become infinite, and are checked later.
            np.copyto(view, array, casting="same_kind")
