"""Notices what happens to `.grad` between `backward()` and `step()`, while it holds only this rank's gradient.

Under DDP, `.grad` holds the mean. Code that reads it, such as SAM or a check of the norm, therefore gets other values
here, and no comparison of the gradients can reveal a read. A *watched* gradient has a subclass of `Tensor` for that
time, so PyTorch reports each operation on it. The script's first operation restores the class of all gradients before
it runs, so results never depend on the watch.

The same reports show when a GradScaler has unscaled the gradients, which is the one change that is allowed.
In a process's first step, they also show whether `clip_grad_norm_` has an infinite limit, and so only measures.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.resume.stacks import script_line

log = logging.getLogger("paramserver")


class GradientUses:
    """Watches the gradients of one optimizer.

    All gradients are watched in the steps 0, 1, 2, 4, 8 and so on of a process. In the other steps, only a loop that
    unscales is watched, with one gradient for each list that the scaler forms.
    """

    def __init__(self, *, enabled: bool, unscaled: Callable[[Mapping[int, torch.Tensor]], None]) -> None:
        """`unscaled` receives the gradients that a GradScaler has just unscaled, by their `id`."""
        self.enabled = self.warns = enabled
        self._unscaled = unscaled
        self._watched: dict[Any, torch.Tensor] = {}
        self._steps, self._unscales = 0, False
        self.expects_clipping = False
        """Whether to look for a call of `clip_grad_norm_`. The end of the first step resets it."""
        self._measures = False
        self.used_in = ""
        """The line of the script that first used a gradient, or ""."""

        def report(_kind: type, function: Any, _types: Any, given: Any = (), named: Any = None) -> Any:
            return self._run(function, given, named or {})

        members: dict[str, Any] = {"__torch_function__": classmethod(internals.uncompiled(report))}
        self._kind = type("Tensor", (torch.Tensor,), members)

    @property
    def may_rewrite(self) -> bool:
        """Whether an in-place operation may leave a gradient's values unchanged without being rejected.

        Clipping with a finite limit often does that too. The first step must reject it, or the job would fail later.
        """
        return self._measures or self._steps > 0

    def watch(self, name: str, gradient: torch.Tensor | None) -> None:
        """Watch a gradient that a backward pass has completed."""
        if gradient is None or not (self.enabled or self.expects_clipping) or type(gradient) is not torch.Tensor:
            return
        key: Any = name if self.enabled else None
        if self._steps and not (self.warns and self._steps.bit_count() == 1):
            if not self._unscales:
                return
            key = gradient.device, gradient.dtype
        if (earlier := self._watched.get(key)) is not None:
            earlier.__class__ = torch.Tensor
        self._watched[key], gradient.__class__ = gradient, self._kind

    def release(self) -> None:
        while self._watched:
            self._watched.popitem()[1].__class__ = torch.Tensor

    def _run(self, function: Any, given: Any, named: Any) -> Any:
        user = internals.user_of_gradient()
        if user == "script":
            return self._run_for_script(function, given, named)
        result = internals.call_plainly(function, given, named)
        if user == "unscale_" and self.enabled and (gradients := internals.unscaled_by(function, given)):
            self._unscaled({id(one): one for one in gradients})
        return result

    def _run_for_script(self, function: Any, given: Any, named: Any) -> Any:
        self.used_in = self.used_in or script_line()
        last = next(reversed(self._watched.values()), None)
        self.release()
        result = function(*given, **named)
        if self.expects_clipping and last is not None:
            self._measures = bool(internals.clipping_limit() == math.inf)
            # The script may clip later. PyTorch's clipping itself must see plain tensors, because it checks their type.
            if internals.caller("torch.nn.utils.clip_grad") is None:
                self._watched[None], last.__class__ = last, self._kind
        return result

    def stepping(self, *, unscaled: bool) -> None:
        """Warn about a use. Call this once the step has passed its checks, because their errors are more specific."""
        self.release()
        self._steps, self._unscales = self._steps + 1, unscaled
        self.expects_clipping = False
        if self.used_in and self.warns:
            self.warns = False
            log.warning(
                "%s uses .grad before step(), when it holds only this rank's gradient and not the mean as under DDP; "
                "a check that skips step() may therefore skip it on only some ranks, which puts the ranks out of "
                "phase; to get the mean, pass update_on='workers' to DistributedOptimizer; to clip or log its norm, "
                "pass max_grad_norm= instead and read optimizer.grad_norm",
                self.used_in,
            )
