"""Collects the gradients of a step from `backward()`, and sends them to the servers through `ModelSteps`.

`note` is the gradient hook of every parameter. When it is safe, the hook sends the gradient *early*, which means during
the backward pass. `send` runs in `step()`, and submits the step with the remaining gradients.

The servers do not apply early gradients until the step is submitted (S15 held-sums). If the final gradients differ from
the early ones, the collector withdraws (cancels) the early gradients and pushes the final gradients instead. A step is
sent early only if the previous step had exactly one backward pass, and its gradients and hyperparameters did not change
after that pass.

Sending early never raises an error. Whatever is wrong with an early gradient or its hyperparameters, the script may
still correct or discard it, so only `send` judges the step.

The collector detects changes by taking a fingerprint (a checksum) of each gradient. Gradients on an accelerator are
grouped into buckets, and each bucket is fingerprinted and copied to the host at once (`weights/staging.py`). The
backward pass does not wait for these copies.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.wire.frames import PushKind
from paramserver.worker.adapters.pytorch.common import internals, staging
from paramserver.worker.adapters.pytorch.common.fingerprint import Fingerprint, differing, fingerprint, fingerprints
from paramserver.worker.adapters.pytorch.optimizer.gradients.conflicts import is_conflict
from paramserver.worker.adapters.pytorch.optimizer.gradients.uses import GradientUses
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.optimizer.tables import ModuleTables
from paramserver.worker.api.model.handover import Handover
from paramserver.worker.api.model.steps import ModelSteps, SelectedWeights
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Tensors

CHANGED = (
    "to clip as DistributedDataParallel does, remove the call and pass max_grad_norm=; for any other change to the "
    "mean, pass update_on='workers', which needs one process per rank and no embedding tables; overlap=False allows "
    "any change, but applies it to this rank's gradient before the mean is taken"
)

_collectors: weakref.WeakSet[GradientCollector] = weakref.WeakSet()
_collectors_lock = threading.Lock()


class Scaling(NamedTuple):
    """The state that a GradScaler passes to `step()`."""

    scale: torch.Tensor | None
    """The factor by which the gradients are scaled, or None if the scaler has already unscaled them."""
    overflow: bool

    def unscale(self, parameters: Iterable[torch.Tensor]) -> None:
        if self.scale is not None and not self.overflow:
            inverse = self.scale.cpu().double().reciprocal().float().reshape(())  # MPS has no float64.
            for parameter in parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(inverse)


class _Seen(NamedTuple):
    """A gradient and its version counter at the time when the hook saw it."""

    gradient: torch.Tensor
    version: int


@dataclass
class _Bucket:
    """The gradients that one device stream has produced and that have not been flushed yet."""

    device: torch.device
    names: dict[str, bool] = field(default_factory=dict)
    """The name of each gradient, and whether that gradient is sent early."""
    size: int = 0


class GradientCollector:
    """Watches the gradients of one rank, and sends them to the servers."""

    def __init__(
        self,
        steps: ModelSteps,
        parameters: Mapping[str, torch.nn.Parameter],
        tables: ModuleTables,
        settings: OptimizerSettings,
        out: SelectedWeights,
        *,
        watch: bool,
        averaged: bool,
    ) -> None:
        """Register the gradient hooks.

        Args:
            tables: The embedding tables. They report their gradients through `note`, but are never sent early.
            out: Receives the weights after each step.
            watch: Whether to send gradients early, and to reject changes to them after the backward pass.
            averaged: Whether the servers average these gradients with those of other ranks.
        """
        self._steps = steps
        self._weights = parameters
        self._parameters = {**parameters, **tables.parameters}
        self._tables = tables
        self._settings = settings
        self._out = out
        self._watch = watch
        self._lock = threading.Lock()
        self._hooks: dict[str, Any] = {}
        self._seen: dict[str, _Seen] = {}
        self._known: dict[str, Fingerprint] = {}
        """The fingerprints of the gradients in `_seen`, except those that are still in a bucket."""
        self._buckets: dict[Any, _Bucket] = {}
        """The bucket that is being filled for each device stream."""
        self._receiver = staging.HostCopier()
        self._end = internals.BackwardEnd(self._ended, nested=True)
        self._buffer: Tensors | None = None
        self._views: dict[str, torch.Tensor] = {}
        self._streams = False
        self.uses = GradientUses(enabled=averaged, unscaled=self._note_unscaled)
        self.uses.expects_clipping = watch
        self._unscaled: set[str] = set()
        """The gradients whose fingerprints were taken after a GradScaler had unscaled them."""
        self._backward = -1
        """The last backward pass that reached the parameters."""
        self._push_again: Callable[[float | None], Future[Tensors]] | None = None
        self.may_stream = watch and steps.layout.trained_blocks > 1
        """Whether steps may be sent early. A model with only one block gains nothing from that, because the block
        cannot be sent until every gradient is ready.
        """
        self.local = False
        """Whether the script is inside `no_sync()`."""
        self.waiting = False
        """Whether the step has been submitted and has not finished."""
        self.open: Handover | None = None
        """The step that is being sent early, if any."""
        self.irregular = False
        """Whether the gradients of this step may differ from the gradients that the hooks saw."""
        self.replaying = False
        """Whether a restarted script is recomputing a step that the servers have already applied."""
        self.empty = False
        """Whether the step has no gradient at all, whatever the policy for unused parameters is."""
        self.scale_lost = False
        """True after a step with a GradScaler has failed. It is then unknown whether the gradients are still scaled."""
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self._sent_with: Any = None
        """The hyperparameters at the time when the early send began."""
        self._register()
        with _collectors_lock:
            _collectors.add(self)

    def _register(self) -> None:
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._hooks and name in self._weights:
                hook = functools.partial(self.note, name)
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(hook)

    def close(self) -> None:
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()
        self.uses.release()
        self._receiver.close()

    # --- during the backward pass

    @internals.uncompiled
    def note(self, name: str, parameter: torch.Tensor) -> None:
        """Handle a newly accumulated gradient. Autograd calls this hook, possibly on another thread."""
        with self._lock:
            self.scale_lost, self._backward = False, internals.current_backward()
            if self.tracker is not None:
                self.tracker.computing()
            if self._watch:
                self._note(name, parameter.grad)
            if not self.local and name in self._weights:
                self.uses.watch(name, parameter.grad)

    def _note(self, name: str, gradient: torch.Tensor | None) -> None:
        self.irregular |= self._seen.pop(name, None) is not None and name in self._weights
        self._unscaled.discard(name)
        if self.local or gradient is None:
            return
        _dense(name, gradient)
        if self.waiting:
            raise FailedPrecondition(
                f"tensor {name!r}: received a gradient while the previous step is in flight",
                "call step() again to finish that step before you compute the next gradients",
            )
        early = not self.irregular and name in self._weights
        if self._streams and self.open is None and early:
            self.open = self._begin_early()
            self._streams = self.open is not None
        if gradient.is_cpu:
            if self.open is not None and early:
                self._put(self.open, [name])
            self._seen[name], self._known[name] = _Seen(gradient, internals.version(gradient)), fingerprint(gradient)
        else:
            self._seen[name] = _Seen(gradient, internals.version(gradient))
            self._collect(name, gradient, sends=self.open is not None and early)

    def _shares_backward(self) -> bool:
        """Return whether the last backward pass also reached the parameters of another optimizer."""
        with _collectors_lock:
            return any(one is not self and one._backward == self._backward for one in _collectors)

    def _note_unscaled(self, unscaled: Mapping[int, torch.Tensor]) -> None:
        gradients = {name: seen.gradient for name, seen in self._seen.items() if id(seen.gradient) in unscaled}
        self._known |= fingerprints(gradients)
        self._unscaled.update(gradients)

    def _remember(self, gradients: Mapping[str, torch.Tensor]) -> None:
        self._seen |= {name: _Seen(gradient, internals.version(gradient)) for name, gradient in gradients.items()}
        self._known |= fingerprints(gradients)

    def _put(self, opened: Handover, names: Collection[str]) -> None:
        """Add these gradients to the open step.

        Gradients on an accelerator are added once they reach the host, and `_receiver.wait` raises their errors.
        """
        try:
            self._fill(opened.buffer, names, opened)
        except NonFinite:
            self.irregular = True

    def _collect(self, name: str, gradient: torch.Tensor, *, sends: bool) -> None:
        stream = staging.current_stream(gradient.device)
        if stream in self._buckets and self._buckets[stream].size + gradient.nbytes > staging.BUCKET_BYTES:
            self._flush([stream])
        bucket = self._buckets.setdefault(stream, _Bucket(gradient.device))
        bucket.names[name] = sends
        bucket.size += gradient.nbytes
        if bucket.size >= staging.BUCKET_BYTES:
            self._flush([stream])
        self._end.watch()

    def _flush(self, streams: Iterable[Any]) -> None:
        """Fingerprint the buckets of these streams, and start copying the early gradients in them to the host."""
        for stream in list(streams):
            bucket = self._buckets.pop(stream)
            if (current := staging.current_stream(bucket.device)) != stream:
                current.wait_stream(stream)
            gradients = {name: self._seen[name].gradient for name in bucket.names if name in self._seen}
            if self.open is not None and not self.irregular:
                self._put(self.open, [name for name in gradients if bucket.names[name]])
            # A gradient that has changed since its hook gets no fingerprint, so `check_unchanged` reports it.
            intact = {
                name: one for name, one in gradients.items() if internals.version(one) == self._seen[name].version
            }
            self._known |= fingerprints(intact)

    def _ended(self) -> None:
        with self._lock:
            self._flush(self._buckets)

    def _begin_early(self) -> Handover | None:
        steps = self._steps
        if not steps.can_hold:
            return None
        try:
            self._sent_with = self._settings.current()
            return steps.result(steps.begin(None, self._out, *self._hyperparameters(), hold=True))
        except InvalidArgument, FailedPrecondition:
            return None

    def plan(self) -> Any:
        """Return the settings of the step on which all ranks must agree."""
        return self._settings.current(), self._tables.rates(self._settings.param_groups)

    def _hyperparameters(self) -> tuple[list[OptimizerSpec] | None, dict[str, float] | None]:
        """Return the hyperparameters of the parameter groups, and the learning rates of the tables."""
        return self._settings.for_step(replaying=self.replaying), self._tables.rates(self._settings.param_groups)

    # --- in step()

    def send(self, scaling: Scaling | None, buffers: Mapping[str, Any], timeout: float | None) -> Future[Tensors]:
        """Submit the step with the gradients that have not been sent yet. `buffers` holds the changed buffers."""
        self.irregular |= scaling is not None or (self.open is not None and self._sent_with != self._settings.current())
        if self.irregular:
            self.withdraw(timeout)
        names, skip = self._updated(), self.replaying or (scaling is not None and scaling.overflow)
        if scaling is not None:
            scaling.unscale(self._parameters.values())
        rows = {} if self.empty else self._tables.rows(self._settings.unused)
        self._push_again = lambda timeout: self._push(self._updated(), rows, buffers, timeout, skip=skip)
        if (opened := self.open) is not None:
            self._receiver.wait()
            self._fill(opened.buffer, self._late(opened, names), opened)
            self._receiver.wait()
            return opened.finish(partial=True, timeout=timeout, buffers=buffers, rows=rows or None)
        return self._push(names, rows, buffers, timeout, skip=skip)

    def send_again(self, timeout: float | None) -> Future[Tensors]:
        """Submit the step again after a conflict (`conflicts.py`)."""
        assert self._push_again is not None
        self.reconnect(timeout)
        return self._push_again(timeout)

    def reconnect(self, timeout: float | None) -> None:
        """Reopen the model, whose streams a conflict has ended, and stop sending early."""
        self._receiver.wait(quiet=True)
        if self.tracker is not None:
            self.tracker.wait()  # The record is being stored under the old lease.
        steps, step = self._steps, self._steps.step
        steps.reopen(steps.description, timeout)
        steps.seek(step)  # The conflict may have been in the next step, while this rank waited for its weights.
        self.open, self.may_stream, self.irregular = None, False, True

    def _late(self, opened: Handover, names: set[str]) -> list[str]:
        """Return the gradients that were not sent early, because they were computed in `no_sync()` or set manually."""
        return [name for name in opened.missing if name in names]

    def _push(
        self, names: set[str], rows: Mapping[str, Any], buffers: Mapping[str, Any], timeout: float | None, *, skip: bool
    ) -> Future[Tensors]:
        """Push the complete step in one call.

        If the servers have already applied the step (`replaying`), the push only fetches the stored result.
        """
        steps = self._steps
        hyperparameters, rates = self._hyperparameters()
        if skip or not (names or rows):
            kind = PushKind.SKIP if skip else PushKind.EMPTY
            return steps.push_pull_without_gradient(kind, timeout, self._out, hyperparameters, buffers, rates)
        buffer = Tensors(steps.layout) if self._buffer is None else self._buffer
        self._fill(buffer, names)
        self._receiver.wait()
        whole = bool(names) and len(names) == len(self._weights)
        return steps.push_pull(
            buffer if whole else {name: buffer[name] for name in names},
            partial=(not whole and self._settings.grouped) or not names or len(rows) < len(self._tables.specs),
            timeout=timeout,
            out=self._out,
            hyperparameters=hyperparameters,
            buffers=buffers,
            rows=rows or None,
            table_rates=rates,
        )

    def _updated(self) -> set[str]:
        """Return the parameters that the step updates. Raises InvalidArgument if a required gradient is missing."""
        if self.empty:
            return set()
        frozen = self._steps.preparer.frozen
        trained = {name: one for name, one in self._weights.items() if name not in frozen}
        missing = [name for name, parameter in trained.items() if parameter.grad is None]
        self._settings.check_missing(missing)
        return trained.keys() - (missing if self._settings.unused == "skip" else ())

    def withdraw(self, timeout: float | None) -> None:
        """Cancel the gradients that were sent early, and stop sending early.

        A withdrawal forces every rank to resend the step, so it must stay rare.
        """
        self._receiver.wait(quiet=True)
        if self.open is not None:
            try:
                self._steps.withdraw(timeout)
            except FailedPrecondition as error:
                if not is_conflict(error):
                    raise
                self.reconnect(timeout)
            self.open, self.may_stream, self.irregular = None, False, True

    def send_only_in_step(self) -> None:
        """Stop sending early, because a position is stored before the first block and cannot be withdrawn."""
        self.may_stream = self._streams = False
        self.irregular |= self.open is not None

    def stop_watching(self) -> None:
        """Stop checking gradients, and send them only in `step()`. Call this before anything has been sent early."""
        self._watch = self.may_stream = self.uses.enabled = self.uses.warns = self.uses.expects_clipping = False
        self._forget()

    def discard(self) -> None:
        """Forget the current gradients, because the script has zeroed them or the step has rejected them."""
        self.irregular |= bool(self._seen)
        self._forget()

    def _forget(self) -> None:
        self._seen.clear()
        self._known.clear()
        self._unscaled.clear()
        self.uses.release()
        self._buckets.clear()
        self._receiver.wait(quiet=True)

    def done(self) -> None:
        """Prepare for the next step, after the servers have applied the current one."""
        self._streams = self.may_stream and not self.irregular
        self.waiting = self.irregular = self.replaying = False
        self.open = self._push_again = None
        self._forget()
        self._register()

    def check_unchanged(self, *, unscaled: bool) -> None:
        """Raise FailedPrecondition if a gradient was changed after the backward pass.

        Under DistributedDataParallel, such a change would apply to the mean gradient. Here it would apply to one rank's
        own gradient, and give a different result.

        Args:
            unscaled: Whether a GradScaler has unscaled the gradients. If `uses` has not seen that, the fingerprints are
                useless, and only changes that increase PyTorch's version counter are detected.
        """
        self.uses.release()
        self._flush(self._buckets)  # Buckets are left over if the backward pass raised an exception.
        counted, kept = set(), {}
        for name, seen in self._seen.items():
            gradient = self._parameters[name].grad
            by_values = self.uses.may_rewrite and not unscaled and name in self._weights
            if gradient is None:
                self.irregular = True
            elif (
                gradient is not seen.gradient
                or name not in self._known
                or (internals.version(gradient) != seen.version and not by_values)
            ):
                counted.add(name)
            elif not unscaled or name in self._unscaled:
                kept[name] = gradient
        if found := counted.union(differing(self._known, kept)):
            changed = [name for name in self._seen if name in found]
            several = f" (and {len(changed) - 1} more)" if len(changed) > 1 else ""
            raise FailedPrecondition(
                f"tensor {changed[0]!r}{several}: its gradient was changed between backward() and step(), for example "
                "by clip_grad_norm_(); nothing was applied",
                CHANGED,
            )

    def _fill(self, buffer: Tensors, names: Collection[str], opened: Handover | None = None) -> None:
        """Copy the gradients of these parameters into the buffer, and add them to the step `opened` if it is given.

        A parameter without a gradient gets zeros. Gradients on an accelerator are copied in the background, and are
        complete when `_receiver.wait` returns.
        """
        if self._buffer is not buffer:
            self._buffer, self._views = buffer, {name: torch.from_numpy(array) for name, array in buffer.items()}
        on_devices = {}
        for name in names:
            gradient = self._parameters[name].grad
            # PyTorch's `grad_dtype` lets a gradient have a different type from its parameter. A half-precision encoding
            # was chosen to match the parameter's type, so it could lose bits of such a gradient. Stop using these
            # encodings.
            if gradient is not None and gradient.dtype is not self._parameters[name].dtype:
                self._out.selection.codecs.clear()
            if gradient is None or _dense(name, gradient).is_cpu:
                self._take(opened, name, gradient)
            else:
                on_devices[name] = gradient
        if on_devices:
            self._receiver.start(on_devices, functools.partial(self._take, opened))

    def _take(self, opened: Handover | None, name: str, gradient: torch.Tensor | None) -> None:
        if gradient is None:
            self._views[name].zero_()
        else:
            self._views[name].copy_(gradient.detach())
        if opened is not None:
            opened.put(name)


def _dense(name: str, gradient: torch.Tensor) -> torch.Tensor:
    if gradient.layout is not torch.strided:
        raise InvalidArgument(
            f"tensor {name!r}: expected a dense gradient, received {str(gradient.layout).removeprefix('torch.')}",
            "for a torch.nn.Embedding, pass sparse=False",
        )
    return gradient
