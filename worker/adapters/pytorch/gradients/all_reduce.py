"""Replaces each `.grad` with the mean of all ranks at the end of a backward pass, as DistributedDataParallel does.

Each such *exchange* is a step of a companion model, whose values become the mean. Gradients are sent during the
backward pass and held by the servers until its end (S15 held-sums). The mean is durable before the script sees it, so
a restarted rank reads the mean that the other ranks have used, instead of computing it again.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch

from paramserver.model.companions import means_name
from paramserver.model.spec import TensorSpec
from paramserver.numerics.optimizers import Replace
from paramserver.worker.adapters.pytorch.connection import once_free
from paramserver.worker.adapters.pytorch.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.weights.staging import Upload
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.model_steps import Handover
from paramserver.worker.errors import DeadlineExceeded, FailedPrecondition, Gone, InvalidArgument, NonFinite

FLAGS = "paramserver.flags"
"""A tensor with one element per parameter, which is 1 if the rank has its gradient, and a last one for an overflow."""
UNUSED = "unused"
"""The key of the record in which a rank reports that no step has used the exchanges so far."""
ALL_RANKS = "every rank must make the same backward passes; put those of a single rank under optimizer.no_sync()"


# Calls a function at the end of the script's backward pass.


class BackwardEnd:
    def __init__(self, ended: Callable[[], None]) -> None:
        self._callback = ended
        self._queued: set[int] = set()
        """The backward passes whose end is awaited."""

    def watch(self) -> None:
        """Called from a hook of the backward pass, any number of times."""
        backward = torch._C._current_graph_task_id()
        if backward != -1 and backward not in self._queued:
            self._queued.add(backward)
            torch.autograd.Variable._execution_engine.queue_callback(lambda: self._ended(backward))

    def _ended(self, backward: int) -> None:
        self._queued.discard(backward)
        outer = torch._C._current_autograd_node()
        if outer is None:
            self._callback()
            return

        # Reentrant activation checkpointing runs a backward pass inside a node of the script's pass.
        def resumed(_: Any) -> None:
            hook.remove()
            self.watch()

        following = next((node for node, _ in outer.next_functions if node is not None), None)
        if following is not None:
            hook = following.register_prehook(resumed)


class AllReduce:
    def __init__(
        self,
        client: Client,
        model: Model,
        weights: ModuleWeights,
        options: Mapping[str, Any],
        *,
        overlap: bool,
        zeros: bool,
        skips: bool,
        computing: Callable[[], None],
        committing: Callable[[], list[str]],
    ) -> None:
        """Register the hooks. The companion is opened when it is first needed.

        Args:
            options: those of `Client.model` for the companion.
            zeros: whether a missing gradient counts as zeros.
            skips: whether a non-finite gradient skips the step.
            computing: called for each gradient.
            committing: called before an exchange becomes durable. It returns the buffers that have changed.
        """
        self._client, self._owner, self._weights, self._options = client, model, weights, options
        self._timeout: float | None = options["timeout"]
        self._streams, self._zeros, self._computing, self._committing = overlap, zeros, computing, committing
        self._names = [one.name for one in model.spec.tensors if not one.buffer]
        self._skips = skips
        self._lock = threading.RLock()
        self._hooks: dict[str, Any] = {}
        self._end = BackwardEnd(self._ended)
        self._model: Model | None = None
        self._open: Handover | None = None
        self._sending: list[str] = []
        self.position = 0
        """The number of exchanges so far."""
        self.tracker: Tracker | None = None
        self.local = False
        """Inside `no_sync()`."""
        self.detached = False
        """Backward passes belong to no step that is still to be made, so they exchange nothing."""
        self.waiting = False
        """An exchange was submitted and is not done."""
        self.replaying = False
        """The step is repeated although its result is stored, so it exchanges nothing."""
        self.skipped = False
        """A rank had an overflow in this step, whose remaining backward passes exchange nothing."""
        self.changed_buffers: set[str] = set()
        """The buffers that the exchanges have changed, until the owner stores them."""
        self._averaged = self._irregular = self._superseded = False
        self._rejected: NonFinite | None = None
        self._register()

    def _register(self) -> None:
        for name, parameter in self._weights.parameters.items():
            if parameter.requires_grad and name not in self._hooks:
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(functools.partial(self.note, name))

    def close(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def disconnect(self) -> None:
        if self._model is not None:
            self._model.close()
        self._model = self._open = None

    # --- the companion

    def connect(self) -> Model:
        """Open the companion. A new one gets the buffers that the module has now."""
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
            self._model = once_free(lambda: opening(initial=initial if self._owner.rank == 0 else None, **given))
            self._out = self._model.buffer()
            self.values = {name: torch.from_numpy(array) for name, array in self._out.items()}
            """The result of the last exchange."""
        return self._model

    @property
    def identity(self) -> int:
        return steps_of(self.connect()).description.model

    @property
    def identical(self) -> bool:
        return self._model is not None and steps_of(self._model).identical

    def resume(self, identity: int, position: int) -> None:
        """Continue after exchange `position` of that companion. A model that was loaded has another one."""
        self.position = position if identity == self.identity else 0
        steps = steps_of(self.connect())
        unused = [one.step for one in steps.get_record(steps.step, "", 0, self._timeout)[1] if one.key == UNUSED]
        if len(unused) == self._owner.spec.ranks and len(set(unused)) == 1:
            self.position = max(self.position, unused[0])

    def report_unused(self) -> None:
        """The script ends after backward passes without a step. The next run must not take them for its own."""
        if self._model is not None and self.position == self._model.step:
            steps = steps_of(self._model)
            steps.result(steps.put_record(UNUSED, b"", self._timeout))

    # --- during the backward pass

    def note(self, name: str, _: torch.Tensor) -> None:
        """Called by the backward pass, on any thread."""
        with self._lock:
            if self.waiting:
                raise FailedPrecondition(
                    f"tensor {name!r}: received a gradient while the previous ones are in flight",
                    "step() completes them; then compute the next gradients",
                )
            self._averaged = False
            self._irregular |= self._open is not None and name in self._sending
            if self.detached and not self.replaying:
                return
            self._computing()
            if self.local or self.skipped or self.replaying:
                return
            self._end.watch()
            if self._streams and not self._irregular and self.position == self.connect().step:
                try:
                    self._put(self._begin(), name)
                except NonFinite as error:
                    self._rejected, self._irregular = error, True

    def _begin(self) -> Handover:
        if self._open is None:
            steps = steps_of(self.connect())
            steps.announce(f"step {self._owner.step}")  # ranks at different steps never share a sum
            self._open, self._sending = steps.result(steps.begin(None, self._out, hold=True)), []
            self._views = {name: torch.from_numpy(array) for name, array in self._open.buffer.items()}
        return self._open

    def _put(self, opened: Handover, name: str) -> None:
        gradient = self._weights.parameters[name].grad
        if gradient is None:
            return
        if gradient.layout is not torch.strided:
            raise InvalidArgument(f"tensor {name!r}: expected a dense gradient", "of an Embedding: sparse=False")
        self._views[name].copy_(gradient.detach())
        opened.put(name)
        self._sending.append(name)

    def _ended(self) -> None:
        with self._lock:
            try:
                self._exchange(self._timeout)
            except NonFinite as error:
                if error is not self._rejected:
                    raise
                # `step()` rejects the gradient or skips the step. The other ranks wait until then.

    def discard(self) -> None:
        """The gradients so far were zeroed."""
        self._irregular |= self._open is not None

    # --- in step()

    def complete(self, *, overflow: bool, timeout: float | None) -> None:
        """Exchange the gradients unless `.grad` already holds the mean. Raises NonFinite, DeadlineExceeded."""
        with self._lock:
            if self.skipped or self._averaged:
                return
            if self._superseded:  # this script makes fewer backward passes than before the restart
                self.position = self.connect().step - 1
            self._computing()
            try:
                self._exchange(timeout, overflow=overflow)
            except NonFinite as error:
                if error is not self._rejected or not self._skips:
                    raise
                self._exchange(timeout, overflow=True)

    def done(self) -> None:
        self._averaged = self.skipped = self.replaying = False
        self._register()

    # --- an exchange

    @torch.no_grad()
    def _exchange(self, timeout: float | None, *, overflow: bool = False) -> None:
        model = self.connect()
        try:
            if self.waiting:
                steps_of(model).resume(timeout).result()
            elif self.position < model.step:
                if not self._read_stored(model, timeout):
                    return
            else:
                self._send(model, timeout, overflow=overflow)
        except DeadlineExceeded as error:
            explained = DeadlineExceeded(error.cause, ALL_RANKS)
            explained.why = error.why
            raise explained from None
        except FailedPrecondition as error:
            if "the ranks disagree on the tracked objects" not in error.cause:
                raise
            raise FailedPrecondition(f"the ranks are at different steps ({error.cause})", ALL_RANKS) from None
        self._deliver()
        self.position += 1
        self.waiting, self._averaged, self._superseded = False, True, False

    def _read_stored(self, model: Model, timeout: float | None) -> bool:
        """Returns False if a later backward pass of the step has replaced this mean, which that pass's includes."""
        self._committing()
        try:
            model.pull(version=self.position + 1, out=self._out, timeout=timeout)
        except Gone:
            self.position, self._superseded = self.position + 1, True
            return False
        self.changed_buffers.update(one.name for one in model.spec.tensors if one.buffer)
        return True

    def _send(self, model: Model, timeout: float | None, *, overflow: bool) -> None:
        parameters, steps = self._weights.parameters, steps_of(model)
        if self._open is not None and not overflow:
            if self._irregular or any(parameters[name].grad is None for name in self._sending):
                steps.withdraw(timeout)
                self._open, self._streams = None, self._streams and self._rejected is not None
        self._irregular, self._rejected = False, None
        opened = self._begin()
        try:
            for name in () if overflow else opened.missing:
                if name != FLAGS:
                    self._put(opened, name)
        except NonFinite as error:
            self._rejected, self._irregular = error, True
            raise
        changed = self._committing()
        buffers = self._weights.values(changed) if model.rank == 0 else {}
        self.changed_buffers.update(buffers)
        sent = set(self._sending)
        opened.buffer[FLAGS][:] = [*(name in sent for name in self._names), overflow]
        opened.put(FLAGS)
        future = opened.finish(partial=True, timeout=timeout, buffers=buffers)
        self._open, self.waiting = None, True
        future.result()

    def _deliver(self) -> None:
        *present, overflow = self._out[FLAGS].tolist()
        self.skipped, upload = bool(overflow), Upload()
        for name, given in zip(self._names, present, strict=True):
            parameter = self._weights.parameters[name]
            if not (given or (parameter.requires_grad and (self._zeros or overflow))):
                continue
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            if overflow:
                parameter.grad.fill_(torch.nan)  # as under DDP, so that the GradScaler of every rank notices it
            elif given:
                upload.add(parameter.grad, self.values[name])
            else:
                parameter.grad.zero_()
        upload.finish()
        self._weights.copy_in(self.values, self._weights.parameters)
