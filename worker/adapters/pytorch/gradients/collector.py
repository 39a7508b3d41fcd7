"""Takes the gradients of a step from `backward()` to the step interface (`model_steps.py`).

`note` is the hook of every parameter, and sends a gradient at once when that is safe. `send` submits the step with the
remaining gradients. Gradients that are sent during the backward pass are held by the servers until then (S15
held-sums). If the step turns out to differ from what was sent, it is withdrawn, and the gradients are pushed as they
are then. A step is sent early only if the previous one had a single backward pass and no change after it.

The gradients of a device are collected in buckets, which are fingerprinted and copied together (`staging.py`). The
backward pass does not wait for a copy, so `send` raises the error of a gradient that the step rejects.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from paramserver.common.listing import listed
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.wire.frames import PushKind
from paramserver.worker.adapters.pytorch.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.tables import ModuleTables
from paramserver.worker.adapters.pytorch.weights import staging
from paramserver.worker.adapters.pytorch.weights.fingerprint import Fingerprint, differing, fingerprint, fingerprints
from paramserver.worker.api.model_steps import Handover, ModelSteps, SelectedWeights
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.types.tensors import Tensors

CHANGED = (
    "to clip as DistributedDataParallel does, remove the call and pass max_grad_norm=; overlap=False allows any "
    "change, which then applies to this rank's gradient before the mean is taken"
)


class Scaling(NamedTuple):
    """What a GradScaler reports for a step."""

    scale: torch.Tensor | None
    """The factor of the gradients; None if the scaler has already unscaled them."""
    overflow: bool


class _Seen(NamedTuple):
    gradient: torch.Tensor
    version: int


@dataclass
class _Bucket:
    """The gradients that one stream of a device has produced since its last bucket."""

    device: torch.device
    names: dict[str, bool] = field(default_factory=dict)
    """Whether each gradient is sent early."""
    size: int = 0


class GradientCollector:
    def __init__(
        self,
        steps: ModelSteps,
        parameters: Mapping[str, torch.nn.Parameter],
        tables: ModuleTables,
        settings: OptimizerSettings,
        out: SelectedWeights,
        *,
        watch: bool,
    ) -> None:
        """`out` receives the weights after each step. `watch`: whether to reject changes and send early. The gradients
        of `tables` are reported through `note`, and are never sent early."""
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
        """By stream."""
        self._receiver = staging.HostCopier()
        self._queued: set[int] = set()
        """The backward passes whose end is awaited."""
        self._buffer: Tensors | None = None
        self._views: dict[str, torch.Tensor] = {}
        self._streams = False
        self.may_stream = watch and steps.layout.trained_blocks > 1
        """A single block is complete only with the last gradient, so sending it early would gain nothing."""
        self.local = False
        """Inside `no_sync()`."""
        self.waiting = False
        """The step was submitted and is not done."""
        self.open: Handover | None = None
        """The step that is being sent early."""
        self.irregular = False
        """The gradients of this step may differ from what the hooks have seen."""
        self.replaying = False
        """The step is computed again after a restart, although the servers have applied it."""
        self.scale_lost = False
        """A GradScaler's step failed, so the gradients may or may not be unscaled."""
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self._sent_with: Any = None
        """The settings with which the step is being sent early."""
        self._register()

    def _register(self) -> None:
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._hooks and name in self._weights:
                hook = functools.partial(self.note, name)
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(hook)

    def close(self) -> None:
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()
        self._receiver.close()

    # --- during the backward pass

    def note(self, name: str, parameter: torch.Tensor) -> None:
        """Called by the backward pass, on any thread."""
        with self._lock:
            self.scale_lost = False
            if self.tracker is not None:
                self.tracker.computing()
            if not self._watch:
                return
            self.irregular |= self._seen.pop(name, None) is not None and name in self._weights
            if self.local or parameter.grad is None:
                return
            gradient = _dense(name, parameter.grad)
            if self.waiting:
                raise FailedPrecondition(
                    f"tensor {name!r}: received a gradient while the step before is in flight",
                    "step() again completes it; then compute the next gradients",
                )
            early = not self.irregular and name in self._weights
            if self._streams and self.open is None and early:
                self.open = self._begin_early()
                self._streams = self.open is not None
            if gradient.is_cpu:
                if self.open is not None and early:
                    self._put(self.open, [name])
                self._seen[name], self._known[name] = _Seen(gradient, gradient._version), fingerprint(gradient)
            else:
                self._seen[name] = _Seen(gradient, gradient._version)
                self._collect(name, gradient, sends=self.open is not None and early)

    def _remember(self, gradients: Mapping[str, torch.Tensor]) -> None:
        self._seen |= {name: _Seen(gradient, gradient._version) for name, gradient in gradients.items()}
        self._known |= fingerprints(gradients)

    def _put(self, opened: Handover, names: Collection[str]) -> None:
        """The gradients of a device are put when they arrive, and `_receiver.wait` raises their errors."""
        self._fill(opened.buffer, names, opened)

    def _collect(self, name: str, gradient: torch.Tensor, *, sends: bool) -> None:
        stream = staging.current_stream(gradient.device)
        if stream in self._buckets and self._buckets[stream].size + gradient.nbytes > staging.BUCKET_BYTES:
            self._flush([stream])
        bucket = self._buckets.setdefault(stream, _Bucket(gradient.device))
        bucket.names[name] = sends
        bucket.size += gradient.nbytes
        if bucket.size >= staging.BUCKET_BYTES:
            self._flush([stream])
        self._await_end()

    def _flush(self, streams: Iterable[Any]) -> None:
        """Fingerprint the gradients of these buckets, and begin to copy those that are sent early."""
        for stream in list(streams):
            bucket = self._buckets.pop(stream)
            if (current := staging.current_stream(bucket.device)) != stream:
                current.wait_stream(stream)
            gradients = {name: self._seen[name].gradient for name in bucket.names if name in self._seen}
            if self.open is not None and not self.irregular:
                self._put(self.open, [name for name in gradients if bucket.names[name]])
            self._known |= fingerprints(gradients)

    def _await_end(self) -> None:
        backward = torch._C._current_graph_task_id()
        if backward != -1 and backward not in self._queued:
            self._queued.add(backward)
            torch.autograd.Variable._execution_engine.queue_callback(self._ended)

    def _ended(self) -> None:
        with self._lock:
            self._flush(self._buckets)

    def _begin_early(self) -> Handover | None:
        steps = self._steps
        if not steps.can_hold:
            return None
        self._sent_with = self._settings.current()
        return steps.result(steps.begin(None, self._out, *self._hyperparameters(), hold=True))

    def _hyperparameters(self) -> tuple[list[OptimizerSpec] | None, dict[str, float] | None]:
        """Those of the parameter groups, and the rates of the tables."""
        return self._settings.for_step(replaying=self.replaying), self._tables.rates(self._settings.param_groups)

    # --- in step()

    def send(self, scaling: Scaling | None, buffers: Mapping[str, Any], timeout: float | None) -> Future[Tensors]:
        """Submit the step with the gradients that were not sent yet. `buffers`: the values of changed buffers."""
        self.irregular |= scaling is not None or (self.open is not None and self._sent_with != self._settings.current())
        if self.irregular:
            self.withdraw(timeout)
        names, overflow = self._updated(), scaling is not None and scaling.overflow
        if scaling is not None and scaling.scale is not None and not overflow:
            inverse = scaling.scale.cpu().double().reciprocal().float().reshape(())  # MPS has no float64.
            for parameter in self._parameters.values():
                if parameter.grad is not None:
                    parameter.grad.mul_(inverse)
        rows = self._tables.rows(self._settings.unused)
        if (opened := self.open) is not None:
            self._receiver.wait()
            self._fill(opened.buffer, self._late(opened, names), opened)
            self._receiver.wait()
            return opened.finish(partial=True, timeout=timeout, buffers=buffers, rows=rows or None)
        return self._push(names, rows, buffers, timeout, skip=overflow or self.replaying)

    def _late(self, opened: Handover, names: set[str]) -> list[str]:
        """The gradients that were accumulated under `no_sync()` or set by hand."""
        return [name for name in opened.missing if name in names]

    def _push(
        self, names: set[str], rows: Mapping[str, Any], buffers: Mapping[str, Any], timeout: float | None, *, skip: bool
    ) -> Future[Tensors]:
        """Push the whole step at once. A step that is repeated only fetches the result that it had."""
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
        """The parameters that the step updates. Raises InvalidArgument for one that must have a gradient."""
        frozen = self._steps.preparer.frozen
        trained = {name: one for name, one in self._weights.items() if name not in frozen}
        missing = [name for name, parameter in trained.items() if parameter.grad is None]
        if missing and self._settings.unused == "error":
            named = listed(f"tensor {name!r}: expected a gradient, received none" for name in missing)
            raise InvalidArgument(named, "was it part of the loss? unused='zeros' counts it as zeros")
        return trained.keys() - (missing if self._settings.unused == "skip" else ())

    def withdraw(self, timeout: float | None) -> None:
        """Take back what was sent early. That makes every rank send the step again, so it must stay rare."""
        self._receiver.wait(quiet=True)
        if self.open is not None:
            self._steps.withdraw(timeout)
            self.open, self.may_stream, self.irregular = None, False, True

    def stop_watching(self) -> None:
        """Send gradients only in `step()`, as they are then. Nothing may have been sent early yet."""
        self._watch = self.may_stream = False
        self._forget()

    def discard(self) -> None:
        """The gradients so far were zeroed or rejected."""
        self.irregular |= self.open is not None and bool(self._seen)
        self._forget()

    def _forget(self) -> None:
        self._seen.clear()
        self._known.clear()
        self._buckets.clear()
        self._receiver.wait(quiet=True)

    def done(self) -> None:
        """The step was applied."""
        self._streams = self.may_stream and not self.irregular
        self.waiting = self.irregular = self.replaying = False
        self.open = None
        self._forget()
        self._queued.clear()
        self._register()

    def check_unchanged(self, *, unscaled: bool) -> None:
        """Raises FailedPrecondition if a gradient was changed after the backward pass. Under DistributedDataParallel
        such a change would apply to the mean, which no rank has here.

        Args:
            unscaled: a GradScaler has changed the values, so only changes that PyTorch counts can be detected.
        """
        self._flush(self._buckets)  # They remain after a backward pass that has raised an exception.
        counted, kept = set(), {}
        for name, seen in self._seen.items():
            gradient = self._parameters[name].grad
            if gradient is None:
                self.irregular = True
            elif gradient is not seen.gradient or gradient._version != seen.version or name not in self._known:
                counted.add(name)
            elif not unscaled:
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
        """Copy the gradients of these parameters into the buffer, or zeros for those that have none, and put them to
        `opened`. For the gradients of a device, that is done when `_receiver.wait` returns."""
        if self._buffer is not buffer:
            self._buffer, self._views = buffer, {name: torch.from_numpy(array) for name, array in buffer.items()}
        on_devices = {}
        for name in names:
            gradient = self._parameters[name].grad
            if gradient is not None and gradient.dtype is not self._parameters[name].dtype:  # `grad_dtype` allows that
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
            "of an Embedding: sparse=False",
        )
    return gradient
