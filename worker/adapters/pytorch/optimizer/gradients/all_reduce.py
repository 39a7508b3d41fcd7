"""Replaces each `.grad` with the mean of all ranks at the end of a backward pass, as DistributedDataParallel does.

This module is used when the optimizer runs on the workers (`worker_update.py`). Averaging the gradients of one backward
pass is called an *exchange*. Each exchange is one step of the *companion*, a second model on the servers whose values
are simply replaced by the mean.

Gradients are sent during the backward pass, but the servers do not apply their sums until the pass has ended (S15
held-sums). The mean is durable before the script sees it. A restarted rank therefore reads the same mean that the other
ranks used, instead of computing a new one.

NaN and infinity are averaged like any other value, so every rank sees them and makes the same decision, as under DDP.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch

from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    Gone,
    InvalidArgument,
    NonFinite,
    SpecMismatch,
)
from paramserver.model.companions import means_name
from paramserver.model.spec import NonFinite as Policy
from paramserver.model.spec import TensorSpec
from paramserver.numerics.optimizers import Replace
from paramserver.worker.adapters.pytorch.common import internals, staging
from paramserver.worker.adapters.pytorch.common.connection import once_free
from paramserver.worker.adapters.pytorch.common.staging import Upload
from paramserver.worker.adapters.pytorch.optimizer.deadlocks import Deadlocks
from paramserver.worker.adapters.pytorch.optimizer.gradients.kept_means import TOO_MANY, KeptMeans
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.handover import Handover
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.concurrency.futures import Future

FLAGS = "paramserver.flags"
"""The name of an extra tensor in the companion, which holds one flag per parameter and a final overflow flag.

A rank sets a parameter's flag to 1 if it has a gradient for that parameter. A companion from a release before 0.10.0
rejects values that are not finite, so a rank sets the overflow flag instead of sending them.
"""
UNUSED = "unused"
"""The key of the record that `report_unused` stores. A script may exit after backward passes without calling `step()`,
and the record tells the next run to ignore the means of those passes.
"""
FAILED_PASSES_MAX = 32
"""The number of passes with a non-finite mean that are remembered. A restart needs only those of one iteration."""
_MEAN = "the mean gradient"
ALL_RANKS = "every rank must make the same backward passes; put any extra backward pass under optimizer.no_sync()"


class AllReduce:
    """Averages the gradients of each backward pass through the companion model."""

    def __init__(
        self,
        client: Client,
        model: Model,
        weights: ModuleWeights,
        options: Mapping[str, Any],
        deadlocks: Deadlocks,
        *,
        overlap: bool,
        zeros: bool,
        computing: Callable[[], None],
        committing: Callable[[], list[str]],
    ) -> None:
        """Register the gradient hooks. The companion is opened later, when it is first needed.

        Args:
            options: The options that `Client.model` receives for the companion.
            zeros: Whether a missing gradient counts as zeros.
            computing: Called for each computed gradient.
            committing: Called before an exchange becomes durable. It returns the names of the changed buffers.
        """
        self._client, self._owner, self._weights, self._options = client, model, weights, options
        self._deadlocks, deadlocks.counters[_MEAN] = deadlocks, lambda: self.position
        self._timeout: float | None = options["timeout"]
        self._streams, self._zeros, self._computing, self._committing = overlap, zeros, computing, committing
        self._names = [one.name for one in model.spec.tensors if not one.buffer]
        self._lock = threading.RLock()
        self._hooks: dict[str, Any] = {}
        self._end = internals.BackwardEnd(self._ended)
        self._model: Model | None = None
        self._open: Handover | None = None
        self._sending: list[str] = []
        self._copier = staging.HostCopier()
        self._bucket: dict[str, torch.Tensor] = {}
        """The gradients on accelerators whose copy to the host has not started."""
        self._bucket_bytes = 0
        self._producers: set[tuple[torch.device, Any]] = set()
        """The devices and streams that computed the bucket's gradients."""
        self.position = 0
        """The number of exchanges that this rank has completed."""
        self.at_last_step = 0
        self.kept = KeptMeans(client, self._timeout)
        self.discarded = False
        """Whether the script has discarded or changed a mean since the last step."""
        self._delivered: dict[str, tuple[weakref.ref[torch.Tensor], int]] = {}
        """Each gradient and its version counter after the last exchange, until the next backward pass reaches it."""
        self.tracker: Any = None
        self.local = False
        """Whether the script is inside `no_sync()`."""
        self.detached = False
        """True while a restarted script has resumed its run but has not yet reached its next step. Backward passes
        during that time exchange nothing.
        """
        self.waiting = False
        """Whether an exchange has been submitted and has not finished."""
        self.replaying = False
        """Whether the current step is a repeat of a step whose result is stored. Such a step exchanges nothing."""
        self._non_finite = False
        """Whether the last mean had a value that is not finite."""
        self.passes = 0
        """The number of means since the last step or mark."""
        self.failed_passes: list[list[int]] = []
        """The step and the value of `passes` for the latest means that were not finite.

        A repeated step exchanges nothing. It gets NaN in the same passes, so that the script decides as it did before.
        """
        self.changed_buffers: set[str] = set()
        """The names of the module's buffers that exchanges have changed. `WorkerUpdate` still has to store these
        buffers in the main model, which holds the weights.
        """
        self._averaged = self._irregular = self._superseded = False
        self._register()

    def _register(self) -> None:
        for name, parameter in self._weights.parameters.items():
            if parameter.requires_grad and name not in self._hooks:
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(functools.partial(self.note, name))

    def close(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()
        self._copier.close()

    def disconnect(self) -> None:
        if self._model is not None:
            self._model.close()
        self._model = self._open = None

    # --- the companion

    def connect(self) -> Model:
        """Return the companion, opening it on first use. A new companion starts with the module's current buffers."""
        if self._model is None:
            owner = steps_of(self._owner).description
            tensors = [replace(one, group=0, aliases=()) for one in owner.spec.tensors]
            tensors.insert(len(self._names), TensorSpec(FLAGS, (len(self._names) + 1,)))
            buffers = self._weights.values(one.name for one in tensors if one.buffer)

            def initial() -> dict[str, Any]:
                return {one.name: torch.zeros(one.shape).numpy() for one in tensors if not one.buffer} | buffers

            opening = functools.partial(self._client.model, means_name(owner.spec.name, owner.model), tensors)
            given = {"optimizer": Replace(), "param_groups": [Replace()], "local_update": True, **self._options}
            given |= {"rank": self._owner.rank, "ranks": owner.spec.ranks}
            given["initial"] = initial if self._owner.rank == 0 else None
            try:
                self._model = once_free(lambda: opening(**given, non_finite=Policy.ALLOW))
            except SpecMismatch as mismatch:
                if (found := mismatch.found) is None or found.non_finite is Policy.ALLOW:
                    raise
                self._model = once_free(lambda: opening(**given, non_finite=found.non_finite))
            steps_of(self._owner).meter.source = steps_of(self._model).meter
            self._out = self._model.buffer()
            self.values = {name: torch.from_numpy(array) for name, array in self._out.items()}
            """The result of the last exchange, by tensor name."""
        return self._model

    @property
    def identity(self) -> int:
        return steps_of(self.connect()).description.model

    @property
    def identical(self) -> bool:
        return self._model is not None and steps_of(self._model).identical

    def resume(self, identity: int, position: int) -> None:
        """Continue after exchange number `position` of the companion whose model ID is `identity`.

        A model that was loaded from a checkpoint has a new companion, so its exchanges start again from 0.
        """
        self.position = position if identity == self.identity else 0
        steps = steps_of(self.connect())
        unused = [one.step for one in steps.get_record(steps.step, "", 0, self._timeout)[1] if one.key == UNUSED]
        if len(unused) == self._owner.spec.ranks and len(set(unused)) == 1:
            self.position = max(self.position, unused[0])

    def report_unused(self) -> None:
        """Record that the script is exiting after backward passes that no optimizer step has used.

        Without this record, the next run would mistake the stored means for the results of its own backward passes.
        """
        if self._model is not None and self.position == self._model.step:
            steps = steps_of(self._model)
            steps.result(steps.put_record(UNUSED, b"", self._timeout))

    # --- during the backward pass

    @internals.uncompiled
    def note(self, name: str, parameter: Any) -> None:
        """Handle a newly accumulated gradient. Autograd calls this hook, possibly on another thread."""
        with self._lock:
            if self.waiting:
                raise FailedPrecondition(
                    f"tensor {name!r}: received a gradient while the previous gradients are in flight",
                    "call step() to finish sending them before you compute the next gradients",
                )
            self._check_accumulates(name, parameter.grad)
            self._averaged = False
            self._irregular |= self._open is not None and name in self._sending
            if self.detached and not self.replaying:
                return
            self._computing()
            if self.local:
                return
            self._end.watch()
            if self._streams and not (self._irregular or self.replaying) and self.position == self.connect().step:
                with contextlib.suppress(NonFinite):  # `_send` tries again.
                    self._put(self._begin(), name)

    def _check_accumulates(self, name: str, gradient: torch.Tensor) -> None:
        known = self._delivered.pop(name, None)
        if known is not None and (known[0]() is not gradient or internals.version(gradient) != known[1] + 1):
            if self._superseded:
                cause = "a restart cannot repeat this step, because the mean of a discarded backward pass is gone"
                raise FailedPrecondition(cause, TOO_MANY)
            self.kept.needed.add(self.position)
            self.discarded = True

    def _advance(self) -> None:
        self.position += 1
        found = ((name, one.grad) for name, one in self._weights.parameters.items())
        self._delivered = {name: (weakref.ref(one), internals.version(one)) for name, one in found if one is not None}

    def _begin(self) -> Handover:
        if self._open is None:
            steps = steps_of(self.connect())
            # Announce the optimizer step, so that the servers reject ranks that are at different steps instead of
            # summing their gradients.
            steps.announce(f"step {self._owner.step}")
            self._open, self._sending = steps.result(steps.begin(None, self._out, hold=True)), []
            self._views = {name: torch.from_numpy(array) for name, array in self._open.buffer.items()}
        return self._open

    def _put(self, opened: Handover, name: str) -> None:
        gradient = self._weights.parameters[name].grad
        if gradient is None:
            return
        if gradient.layout is not torch.strided:
            raise InvalidArgument(
                f"tensor {name!r}: expected a dense gradient", "for a torch.nn.Embedding, pass sparse=False"
            )
        if gradient.is_cpu:
            self._take(opened, name, gradient)
        else:
            self._bucket[name] = gradient
            self._bucket_bytes += gradient.nbytes
            self._producers.add((gradient.device, staging.current_stream(gradient.device)))
            if self._bucket_bytes >= staging.BUCKET_BYTES:
                self._flush(opened)
        self._sending.append(name)

    def _take(self, opened: Handover, name: str, gradient: torch.Tensor) -> None:
        self._views[name].copy_(gradient.detach())
        opened.put(name)

    def _flush(self, opened: Handover) -> None:
        for device, stream in self._producers:
            if (current := staging.current_stream(device)) != stream:
                current.wait_stream(stream)
        self._copier.start(self._bucket, functools.partial(self._take, opened))
        self._bucket, self._bucket_bytes, self._producers = {}, 0, set()

    def _drop_copies(self) -> None:
        self._bucket, self._bucket_bytes = {}, 0
        self._copier.wait(quiet=True)

    def _ended(self) -> None:
        with self._lock:
            self._exchange(self._timeout)

    def discard(self) -> None:
        """Note that the script has zeroed the gradients, so anything that was already sent is out of date."""
        self._irregular |= self._open is not None

    # --- in step()

    def complete(self, timeout: float | None) -> None:
        """Exchange the gradients, unless `.grad` already holds the mean. Raises DeadlineExceeded."""
        with self._lock:
            if self._averaged:
                return
            # After a restart, this rank is repeating the step with fewer backward passes than before. The servers have
            # overwritten the mean of the pass that this rank has just made, so use the newest mean instead.
            if self._superseded:
                self.position = self.connect().step - 1
            self._computing()
            self._exchange(timeout)

    def non_finite(self) -> str | None:
        """Return a parameter whose mean was not finite, unless the script has replaced those values in `.grad`."""
        gradients = ((name, one.grad) for name, one in self._weights.parameters.items() if self._non_finite)
        return next((name for name, one in gradients if one is not None and not one.isfinite().all()), None)

    def done(self) -> None:
        self._averaged = self._non_finite = self.replaying = self.discarded = False
        self.passes = 0
        self.at_last_step, self._delivered = self.position, {}
        self.kept.needed.add(self.position)
        self._register()

    # --- an exchange

    @torch.no_grad()
    def _exchange(self, timeout: float | None) -> None:
        if self.replaying:
            self._repeat()
            return
        model = self.connect()
        try:
            if self.waiting:
                self._wait(model, steps_of(model).resume(timeout))
            elif self.position < model.step:
                if not self._read_stored(model, timeout):
                    self.passes += 1
                    return
            else:
                self._send(model, timeout)
        except DeadlineExceeded as error:
            explained = DeadlineExceeded(error.cause, ALL_RANKS)
            explained.why = error.why
            raise explained from None
        except FailedPrecondition as error:
            if error.field != "the tracked objects":
                raise
            hint = "; ".join([ALL_RANKS, *self._deadlocks.causes])
            apart = FailedPrecondition(f"the ranks are at different steps ({error.cause})", hint)
            apart.condition = error.condition
            raise apart from None
        self._deliver()
        self._advance()
        self.waiting, self._averaged, self._superseded = False, True, False

    def _repeat(self) -> None:
        self._non_finite = [self._owner.step, self.passes] in self.failed_passes
        self._averaged, self.passes = True, self.passes + 1
        for parameter in self._weights.parameters.values() if self._non_finite else ():
            if parameter.grad is not None:
                parameter.grad.fill_(torch.nan)

    def _read_stored(self, model: Model, timeout: float | None) -> bool:
        """Read the mean that the other ranks computed for this exchange before this rank restarted.

        Return False if a later backward pass of the same step has overwritten that mean. That is harmless, because
        gradients accumulate and the later mean includes the earlier one.
        """
        self._committing()
        try:
            model.pull(version=self.position + 1, out=self._out, timeout=timeout)
        except Gone:
            if not self.kept.read(model, self.position + 1, self._out):
                self._advance()
                self._superseded = True
                return False
        self.changed_buffers.update(one.name for one in model.spec.tensors if one.buffer)
        return True

    def _send(self, model: Model, timeout: float | None) -> None:
        parameters, steps = self._weights.parameters, steps_of(model)
        if self._open is not None and (self._irregular or any(parameters[one].grad is None for one in self._sending)):
            self._drop_copies()
            steps.withdraw(timeout)
            self._open, self._streams = None, False
        self._irregular = overflow = False
        opened = self._begin()
        try:
            started = set(self._sending)
            for name in self._names:
                if name not in started:
                    self._put(opened, name)
            self._flush(opened)
            self._copier.wait()
        except NonFinite:
            self._drop_copies()
            overflow = True
        changed = self._committing()
        self.kept.keep(model, self.position - 1)
        buffers = self._weights.values(changed) if model.rank == 0 else {}
        self.changed_buffers.update(buffers)
        sent = set(self._sending)
        opened.buffer[FLAGS][:] = [*(name in sent for name in self._names), overflow]
        opened.put(FLAGS)
        future = opened.finish(partial=True, timeout=timeout, buffers=buffers)
        self._open, self.waiting = None, True
        self._wait(model, future)

    def _wait(self, model: Model, future: Future[Any]) -> None:
        with self._deadlocks.waiting(model, _MEAN, self.position + 1):
            future.result()

    def _is_finite(self, present: list[float]) -> bool:
        trained = torch.from_numpy(self._out.flat[: steps_of(self.connect()).layout.trained_elements])
        if trained.sum().isfinite():  # This is the fastest test, but it includes the old values of unused parameters.
            return True
        return all(self.values[name].isfinite().all() for name in itertools.compress(self._names, present))

    def _deliver(self) -> None:
        *present, overflow = self._out[FLAGS].tolist()
        self._non_finite, upload = bool(overflow) or not self._is_finite(present), Upload()
        if self._non_finite and (failed := [self._owner.step, self.passes]) not in self.failed_passes:
            self.failed_passes = [*self.failed_passes, failed][-FAILED_PASSES_MAX:]
        self.passes += 1
        for name, given in zip(self._names, present, strict=True):
            parameter = self._weights.parameters[name]
            if not (given or (parameter.requires_grad and (self._zeros or overflow))):
                continue
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            if overflow:
                parameter.grad.fill_(torch.nan)
            elif given:
                upload.add(parameter.grad, self.values[name])
            else:
                parameter.grad.zero_()
        upload.finish()
        self._weights.copy_in(self.values, self._weights.parameters)
