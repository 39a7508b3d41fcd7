"""Makes `backward()` leave the mean gradient of all ranks in `.grad`, for `local_update=True`.

Every step, including the first, sends its gradients during the backward pass. At the end of the pass, the rank waits
for the servers to return the sums, and writes the mean into `.grad`.

The rank's own gradients stay in the step's send buffer. They are copied back into `.grad` if another backward pass is
about to add to them, or if the step must be sent again. In both cases, the step's result is therefore bit-identical to
the result with `overlap=False`.

Waiting is safe only if the other ranks send this step before they need anything else from this rank. A pass does not
wait if another optimizer may step first, or if it may not belong to a step at all.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch

from paramserver.errors import DeadlineExceeded, FailedPrecondition, NonFinite
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.fingerprint import differing
from paramserver.worker.adapters.pytorch.common.staging import Upload
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import GradientCollector, Scaling
from paramserver.worker.adapters.pytorch.optimizer.gradients.conflicts import is_conflict
from paramserver.worker.api.model.handover import Handover
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Tensors

log = logging.getLogger("paramserver")

GRADIENTS = "the gradients"
IRREGULAR = (
    "a step had several backward passes outside no_sync(), a non-finite or discarded gradient, or hyperparameters that "
    "changed after backward()"
)
NOT_THE_MEAN = (
    "local_update=True: in step %d, .grad holds this rank's gradient instead of the mean, because %s. A script that "
    'uses .grad then differs from DDP, and a restart may change its result; such a script needs update_on="workers"'
)
GATHER = (
    "with local_update=True, backward() waits for all ranks, but a rank with a non-finite or discarded gradient, or "
    "several backward passes outside no_sync(), sends only in step(); if that rank is blocked in gather(), call "
    "gather() after step()"
)


class MeanGradients(GradientCollector):
    """A gradient collector that also waits for the mean of all ranks at the end of the backward pass."""

    def __init__(
        self,
        *given: Any,
        prepare: Callable[[], None],
        waiting: Callable[[], AbstractContextManager[None]],
        timeout: float | None,
        **options: Any,
    ) -> None:
        """Register the hooks. See `GradientCollector` for the other arguments.

        Args:
            prepare: Runs before a step is sent.
            waiting: Returns a context for the wait for the other ranks.
        """
        self._before_hooks: dict[str, Any] = {}
        super().__init__(*given, **options)
        self._outermost_end = internals.BackwardEnd(self._outermost_ended)
        self._prepare, self._waiting, self._timeout = prepare, waiting, timeout
        self._streams = self.may_stream = self._watch
        self._sealed = self._warned = False
        self.uses.warns = False  # `send` warns whenever `.grad` lacks the mean.
        self._probation = 2 if self._steps.step else 0
        """The steps that a restarted rank must still make until it has seen a complete iteration.

        The other ranks may have stopped sending early because of a backward pass after `step()`.
        """
        self._averaged: list[str] = []
        """The parameters whose `.grad` holds the mean."""
        self._cause = ""
        """The reason why `.grad` does not hold the mean in this step. If it is empty, the reason is `IRREGULAR`."""

    def _register(self) -> None:
        super()._register()
        for name in self._hooks.keys() - self._before_hooks.keys():
            self._before_hooks[name] = self._weights[name].register_hook(self._before_accumulation)

    def close(self) -> None:
        super().close()
        while self._before_hooks:
            self._before_hooks.popitem()[1].remove()

    # --- during the backward pass

    def _before_accumulation(self, _: torch.Tensor) -> None:
        if self._sealed:
            with self._lock:
                self._restore()

    def _begin_early(self) -> Handover | None:
        if self.replaying:
            self._cause = "it is repeated after a restart, and the servers have already applied it"
        elif self.tracker is not None and any(scaler.is_enabled() for scaler in self.tracker.scalers()):
            self._cause = "a GradScaler changes the gradients after backward()"
        elif self._probation and self.uses.enabled and self.tracker is not None and self.tracker.between_iterations:
            self._cause = "its backward pass came before the beginning of an iteration, just after a restart"
        elif not self._steps.can_hold:
            self._cause = "clip_norm, reject_norm and non_finite=SKIP need the complete gradient first"
        else:
            self._prepare()
            return super()._begin_early() if self._watch else None
        return None

    def _put(self, opened: Handover, names: Collection[str]) -> None:
        super()._put(opened, names)
        self._outermost_end.watch()

    def _collect(self, name: str, gradient: torch.Tensor, *, sends: bool) -> None:
        super()._collect(name, gradient, sends=sends)
        self._outermost_end.watch()

    def _outermost_ended(self) -> None:
        with self._lock:
            self._flush(self._buckets)
            self._average()

    @torch.no_grad()
    def _average(self) -> None:
        opened = self.open
        if opened is None or self.irregular or self._sealed:
            return
        if self.uses.enabled and self._shares_backward():
            self._cause = "its backward pass also reaches the parameters of another optimizer"
            return
        zeros = self._settings.unused == "zeros"
        try:
            self._receiver.wait()
            # Send the gradients that were accumulated under no_sync(), and any zeros for unused parameters.
            late = [name for name in opened.missing if zeros or self._weights[name].grad is not None]
            self._fill(opened.buffer, late, opened)
            self._receiver.wait()
        except NonFinite:
            self.irregular = True
            return
        self._sealed = True
        try:
            with self._waiting():
                means = self._steps.mean_gradients(opened, self._timeout)
        except DeadlineExceeded as error:
            self._cause = "backward() timed out"
            explained = DeadlineExceeded(error.cause, GATHER)
            explained.why = error.why
            raise explained from None
        except FailedPrecondition as error:
            if not is_conflict(error):
                raise
            self._sealed, self.irregular = False, True
            return
        self._cause = "it was skipped, or the servers had applied a part of it before a restart"
        upload, uploaded = Upload(), {}
        for name, mean in means:
            parameter = self._weights[name]
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            upload.add(parameter.grad, torch.from_numpy(mean))
            self._averaged.append(name)
            if parameter.is_cpu:
                self._remember({name: parameter.grad})  # Fingerprint it now, while it is in the CPU cache.
            else:
                uploaded[name] = parameter.grad
        upload.finish()
        self._remember(uploaded)

    @torch.no_grad()
    def _restore(self) -> None:
        """Replace the means in `.grad` with this rank's own gradients, because the step must be sent again.

        If the script has changed a gradient since it received the mean, that gradient keeps its new value.
        """
        opened, averaged, self._averaged = self.open, self._averaged, []
        self._sealed, self.irregular, self._cause = False, True, ""
        missing = set(() if opened is None else opened.missing)
        seen = {name: self._seen[name].gradient for name in averaged if name in self._seen}
        kept = {name: gradient for name, gradient in seen.items() if gradient is self._weights[name].grad}
        for name in differing(self._known, kept):
            del kept[name]
        for name in missing.intersection(kept):
            self._weights[name].grad = None
            del self._seen[name], kept[name]
        upload = Upload()
        for name, gradient in kept.items():
            upload.add(gradient, self._views[name])
        upload.finish()
        self._remember(kept)

    # --- in step()

    def send(self, scaling: Scaling | None, buffers: Mapping[str, Any], timeout: float | None) -> Future[Tensors]:
        if self._averaged and scaling is not None and scaling.scale is None:
            raise FailedPrecondition(
                "a GradScaler has unscaled the mean that local_update=True put into .grad; nothing was applied",
                "call optimizer.track(scaler=scaler) before the loop",
            )
        if self._sealed and self.open is not None:
            late = (name for name in self.open.missing if self._weights[name].grad is not None)
            self.irregular |= not set(late) <= set(self._averaged)  # The script set a `.grad` after backward().
        future = super().send(scaling, buffers, timeout)
        if not self._averaged and self._seen and not self._warned:
            self._warned = not self.replaying
            cause = self._cause or f"{IRREGULAR}; later steps do not overlap either"
            log.warning(NOT_THE_MEAN, self._steps.step, cause)
        return future

    def _late(self, opened: Handover, names: set[str]) -> list[str]:
        return [] if self._sealed else super()._late(opened, names)

    def withdraw(self, timeout: float | None) -> None:
        if self._sealed:
            self._restore()
        super().withdraw(timeout)

    def reconnect(self, timeout: float | None) -> None:
        if self._sealed:
            self._restore()
        super().reconnect(timeout)

    def done(self) -> None:
        super().done()
        self._probation = max(0, self._probation - 1)
        self._sealed, self._averaged, self._cause = False, [], ""
