"""Copies a model's weights to a GPU, and its gradients back to the host.

    link = Link(model)
    weights = link.pull()
    while model.step < steps:
        ...  # call link.put(name, gradient) as each gradient is computed
        link.push_pull().result()
        weights = link.load()

The same code works with NumPy and CuPy. `put` is not allowed while a step is in flight, because the new gradient would
overwrite memory that is being sent. If the device fails before the gradients reach the host, nothing is sent.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any, cast

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import NonFinite
from paramserver.worker import device as devices
from paramserver.worker.api.model.model import Model, components, steps_of
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.device.backend import Array
from paramserver.worker.device.incoming import Incoming
from paramserver.worker.device.outgoing import Outgoing
from paramserver.worker.device.scaling import LossScale
from paramserver.worker.types.tensors import Tensors


class Link:
    """Moves a model's weights to a GPU and its gradients back. It also works with NumPy.

    A link keeps buffers for the model's full gradient and for its weights. Each buffer exists both on the device and in
    page-locked host memory. Closing the model frees them, but `weights` and `landed` stay readable. A link is not
    thread-safe and has no asyncio version.

    Examples:
        ```python
        link = paramserver.Link(model)
        weights = link.pull()
        for step in model.steps(500):
            for name, gradient in backward_pass(weights):
                link.put(name, gradient)
            link.push_pull(step=step).result()
            weights = link.load()
        ```
    """

    def __init__(
        self, model: Model, device: devices.Device | str = "auto", *, loss_scale: LossScale | None = None
    ) -> None:
        """Create a link.

        Args:
            model: An open model.
            device: `"auto"`, `"numpy"`, `"cupy"` or a device object. The link uses the current GPU. If you have not
                selected one, it selects the GPU that `LOCAL_RANK` names.
            loss_scale: Enables loss scaling. The model must use `NonFinite.SKIP`.

        Raises:
            InvalidArgument: An argument is invalid.
            DeviceFailed: The device cannot be used.
        """
        self.device = devices.get(device) if isinstance(device, str) else device
        if device == "auto" and self.device.problem:
            warnings.warn(f"computing with NumPy, because {self.device.problem}", RuntimeWarning, stacklevel=2)
        if loss_scale is not None and model.spec.non_finite is not NonFinite.SKIP:
            raise InvalidArgument(
                f"loss_scale cannot be used with a model whose policy is {model.spec.non_finite.name.lower()}",
                "open it with non_finite=NonFinite.SKIP, so that all ranks skip a step that overflows",
            )
        self._model = model
        self._steps = steps = steps_of(model)
        steps.meter.device = "cpu" if self.device.name == "numpy" else f"cuda:{self.device.number}"
        self._scale = loss_scale
        staging = components(model).handle.staging
        layout, backend = steps.layout, staging.backend(self.device)
        self._outgoing = staging.own(Outgoing(layout, steps.preparer.codec, backend, steps.preparer.frozen))
        self._incoming = staging.own(Incoming(layout, model.weights_codec, backend))

    @property
    def weights(self) -> Mapping[str, Array]:
        """The weights of the last `load` or `pull`, as float32 arrays on the device.

        The arrays are always the same objects. Read them on the calling thread's current stream, and do not write to
        them.

        Raises:
            FailedPrecondition: The last `load` failed while copying, so the arrays mix two versions.
        """
        if not self._incoming.whole:
            raise FailedPrecondition("the weights are invalid: copying them to the device failed", "load() them again")
        return self._incoming.weights

    @property
    def landed(self) -> Tensors:
        """The most recently received weights, in host memory. Do not change them.

        Their `version` is -1 while new weights are arriving.
        """
        return self._incoming.landing

    @property
    def loss_scale(self) -> float:
        """The factor by which to multiply this step's loss. It is 1 without loss scaling."""
        return 1.0 if self._scale is None else self._scale.value

    def pull(self, *, timeout: float | None = None) -> Mapping[str, Array]:
        """Pull the weights to the device.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            `weights`, which has a float32 array of each tensor's shape.

        Raises:
            DeviceFailed: Copying to the device failed.
            ParameterServerError: Any error of `Model.pull`.
        """
        self._rest()
        self._incoming.expect()
        self._model.pull(timeout=timeout, out=self._incoming.landing)
        return self.load()

    def put(self, name: str, gradient: Any) -> None:
        """Submit one tensor's gradient, and start copying it to the host.

        Call this once per tensor and step, as soon as the kernel that computes the gradient is launched on the current
        stream. Any order works, and the order of the backward pass is fastest.

        Args:
            name: The tensor's name.
            gradient: A float array of the tensor's shape. It must not change until `push_pull`.

        Raises:
            InvalidArgument: The name, shape or type is wrong. Earlier gradients are kept.
            FailedPrecondition: A step is in flight.
            DeviceFailed: The device failed. All submitted gradients are discarded.
        """
        self._begin()
        with self._outgoing.abandoned_on_failure():
            self._outgoing.put(name, gradient)

    def __setitem__(self, name: str, gradient: Any) -> None:
        """Call `put`. This supports code that writes gradients into a dictionary."""
        self.put(name, gradient)

    def push_pull(
        self,
        gradients: Mapping[str, Any] | None = None,
        *,
        step: int | None = None,
        timeout: float | None = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Future[Tensors]:
        """Wait until the submitted gradients are in host memory, and push them.

        Args:
            gradients: An array of each tensor's shape, by name, if you did not call `put`.
            step: If given, it must equal `Model.step`.
            timeout: Seconds, as in `Model.push_pull`.
            scalars: Numbers to monitor, as in `Model.push_pull`.

        Returns:
            A future of the new weights in host memory (`landed`). Call `load()` when the future is done.

        Raises:
            InvalidArgument: A tensor is missing, or the model has tables.
            DeviceFailed: The device failed. Nothing was sent, and the submitted gradients are discarded.
            ParameterServerError: Any error of `Model.push_pull`.
        """
        model = self._model
        if model.spec.tables:
            raise InvalidArgument(
                "a Link cannot push the gradients of tables, and this model has tables",
                "use model.push_pull(gradients, rows=..., out=weights), which accepts CuPy arrays",
            )
        self._rest()
        if scalars is not None:
            self._steps.carry(scalars)
        try:
            if gradients is not None:
                self._begin()
                self._outgoing.put_all(gradients)
            # This step's weights will overwrite the host memory that the last `load` copies from. That is safe, because
            # `take` first waits for all work on the device, including that copy.
            staged = self._outgoing.take()
        except InvalidArgument:
            if gradients is not None:
                self._outgoing.abandon()
            raise
        except BaseException:
            self._outgoing.abandon()
            raise
        skipped, landed = model.counts.skipped, self.landed
        before = landed.version, landed.versions
        self._incoming.expect()
        try:
            future = model.push_pull(cast(Any, staged), step=step, timeout=timeout, out=landed)
        except BaseException:
            landed.version, landed.versions = before  # Nothing was sent, so the old weights stay valid.
            raise
        if self._scale is not None:
            self._scale.update(model.counts.skipped > skipped)
        return future

    def load(self) -> Mapping[str, Array]:
        """Copy the weights of the completed step to the device. Later work on the current stream reads the new values.

        Returns:
            `weights`.

        Raises:
            DeviceFailed: Copying failed. The step was applied, but `weights` is invalid until a `load` succeeds.
            FailedPrecondition: The step is in flight, or its weights did not arrive completely.
        """
        self._rest()
        return self._incoming.load()

    def discard(self) -> None:
        """Discard the submitted gradients.

        Raises:
            DeviceFailed: The device failed.
        """
        self._outgoing.discard()

    # --- helpers

    def _begin(self) -> None:
        self._steps.check()  # Check for every gradient, because a forked process must not use the device.
        if not self._outgoing.begun:
            self._rest()
            self._outgoing.factor = 1.0 / self.loss_scale

    def _rest(self) -> None:
        self._steps.check()
        self._steps.check_idle()
