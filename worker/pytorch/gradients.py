"""Takes the gradients of a step from `backward()` to the step interface (`model_steps.py`).

`note` is the hook of every parameter, and sends a gradient at once when that is safe. `send` submits the step with the
remaining gradients. Gradients that are sent during the backward pass are held by the servers until then (S15
held-sums). If the step turns out to differ from what was sent, it is withdrawn, and the gradients are pushed as they
are then. A step is sent early only if the previous one had a single backward pass and no change after it.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from paramserver.wire.frames import PushKind
from paramserver.wire.listing import listed
from paramserver.wire.optimizers import OptimizerSpec
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.model_steps import Handover, SelectedWeights, Steps
from paramserver.worker.pytorch.fingerprint import Fingerprint, fingerprint, same
from paramserver.worker.pytorch.followers import Follower
from paramserver.worker.pytorch.settings import Settings
from paramserver.worker.pytorch.tables import ModuleTables
from paramserver.worker.pytorch.tracking import Tracker
from paramserver.worker.tensors import Tensors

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
    fingerprint: Fingerprint


class Gradients:
    def __init__(
        self,
        steps: Steps,
        parameters: Mapping[str, torch.nn.Parameter],
        tables: ModuleTables,
        settings: Settings,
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
        self.tracker: Tracker | Follower | None = None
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
            if self.open is not None and early:
                self._put(self.open, name)
            self._remember(name, gradient)

    def _put(self, opened: Handover, name: str) -> None:
        self._fill(opened.buffer, [name])
        opened.put(name)

    def _remember(self, name: str, gradient: torch.Tensor) -> None:
        self._seen[name] = _Seen(gradient, gradient._version, fingerprint(gradient))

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
            inverse = scaling.scale.double().reciprocal().float()
            for parameter in self._parameters.values():
                if parameter.grad is not None:
                    parameter.grad.mul_(inverse.to(parameter.grad.device))
        rows = self._tables.rows(self._settings.unused)
        if (opened := self.open) is not None:
            late = self._late(opened, names)
            self._fill(opened.buffer, late)
            for name in late:
                opened.put(name)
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
        self._fill(buffer, list(names))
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
        if self.open is not None:
            self._steps.withdraw(timeout)
            self.open, self.may_stream, self.irregular = None, False, True

    def stop_watching(self) -> None:
        """Send gradients only in `step()`, as they are then. Nothing may have been sent early yet."""
        self._watch = self.may_stream = False
        self._seen.clear()

    def discard(self) -> None:
        """The gradients so far were zeroed or rejected."""
        self.irregular |= self.open is not None and bool(self._seen)
        self._seen.clear()

    def done(self) -> None:
        """The step was applied."""
        self._streams = self.may_stream and not self.irregular
        self.waiting = self.irregular = self.replaying = False
        self.open = None
        self._seen.clear()
        self._register()

    def check_unchanged(self, *, unscaled: bool) -> None:
        """Raises FailedPrecondition if a gradient was changed after the backward pass. Under DistributedDataParallel
        such a change would apply to the mean, which no rank has here.

        Args:
            unscaled: a GradScaler has changed the values, so only changes that PyTorch counts can be detected.
        """
        changed = []
        for name, seen in self._seen.items():
            gradient = self._parameters[name].grad
            if gradient is None:
                self.irregular = True
            elif (
                gradient is not seen.gradient
                or gradient._version != seen.version
                or not (unscaled or same(seen.fingerprint, fingerprint(gradient)))
            ):
                changed.append(name)
        if changed:
            several = f" (and {len(changed) - 1} more)" if len(changed) > 1 else ""
            raise FailedPrecondition(
                f"tensor {changed[0]!r}{several}: its gradient was changed between backward() and step(), for example "
                "by clip_grad_norm_(); nothing was applied",
                CHANGED,
            )

    def _fill(self, buffer: Tensors, names: list[str]) -> None:
        """Copy the gradients of these parameters into the buffer; zeros for those that have none."""
        if self._buffer is not buffer:
            self._buffer, self._views = buffer, {name: torch.from_numpy(array) for name, array in buffer.items()}
        for name in names:
            gradient = self._parameters[name].grad
            if gradient is None:
                self._views[name].zero_()
            else:
                self._views[name].copy_(_dense(name, gradient).detach())
                if gradient.dtype is not self._parameters[name].dtype:  # `grad_dtype` allows that
                    self._out.selection.codecs.clear()


def _dense(name: str, gradient: torch.Tensor) -> torch.Tensor:
    if gradient.layout is not torch.strided:
        raise InvalidArgument(
            f"tensor {name!r}: expected a dense gradient, received {str(gradient.layout).removeprefix('torch.')}",
            "of an Embedding: sparse=False",
        )
    return gradient
