"""Detects that a step uses gradients from before the beginning of its iteration, which a restart would lose.

Gradients that exist at the beginning prove nothing, because most loops zero them only afterwards. A script can zero
them without the optimizer, so this module looks at one parameter's gradient just before each backward pass adds to it.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common import internals


class CarriedGradients:
    def __init__(self, groups: list[dict[str, Any]]) -> None:
        self._groups = groups
        self._parameter: Any = None
        self._hooks: list[Any] = []
        self._gradient: weakref.ref[torch.Tensor] | None = None
        """The parameter's gradient at the beginning of the iteration, and its version counter."""
        self._version = 0
        self._nonzero: torch.Tensor | bool = True
        """Whether the gradient had values before every pass. It stays on the device, so that no pass waits for it."""
        self._accumulated = False

    def begin(self) -> None:
        if self._parameter is None or self._parameter.grad is None:
            # The type excludes sharded parameters and the placeholders of tables.
            plain = (one for group in self._groups for one in group["params"] if type(one) is torch.nn.Parameter)
            self._observe(next((one for one in plain if one.requires_grad and one.grad is not None), self._parameter))
        gradient = None if self._parameter is None else self._parameter.grad
        self._gradient, self._nonzero, self._accumulated = None, True, False
        if gradient is not None and gradient.layout is torch.strided:
            self._gradient, self._version = weakref.ref(gradient), internals.version(gradient)

    def _observe(self, parameter: Any) -> None:
        if parameter is not self._parameter:
            self.close()
            self._parameter = parameter
            self._hooks.append(parameter.register_hook(self._before_accumulation))
            self._hooks.append(parameter.register_post_accumulate_grad_hook(self._after_accumulation))

    def _remaining(self) -> torch.Tensor | None:
        """Return the gradient from the beginning of the iteration, unless the script has removed or replaced it."""
        gradient = None if self._gradient is None else self._gradient()
        return gradient if gradient is not None and gradient is self._parameter.grad else None

    @internals.uncompiled
    def _before_accumulation(self, _: torch.Tensor) -> None:
        if (gradient := self._remaining()) is not None:
            self._nonzero = gradient.any() & self._nonzero

    @internals.uncompiled
    def _after_accumulation(self, _: torch.Tensor) -> None:
        self._accumulated = True

    def are_used(self) -> bool:
        """Return whether the step that the script is making uses them. Only the iteration's first step is judged."""
        gradient, self._gradient = self._remaining(), None
        if gradient is None:
            return False
        if self._accumulated:
            return bool(self._nonzero)
        return internals.version(gradient) == self._version and bool(gradient.any())

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
