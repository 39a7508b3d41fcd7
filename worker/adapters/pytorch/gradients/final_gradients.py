"""Detects changes to the gradients of a DDP or FSDP2 module, which are final only when the backward pass has ended."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.gradients.collector import CHANGED
from paramserver.worker.adapters.pytorch.process_group import local_part
from paramserver.worker.adapters.pytorch.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.weights.fingerprint import Fingerprint, differing, fingerprints
from paramserver.worker.errors import FailedPrecondition


class FinalGradients:
    def __init__(self, parameters: Mapping[str, torch.nn.Parameter], *, watch: bool) -> None:
        """`watch`: whether to reject changes."""
        self._parameters, self._watch = parameters, watch
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self._seen: dict[str, tuple[int, Fingerprint]] = {}
        self._backward = -1
        self._hooks: dict[str, Any] = {}
        self.discard()

    def _hook(self, _: torch.Tensor) -> None:
        if self.tracker is not None:
            self.tracker.computing()
        backward = torch._C._current_graph_task_id()
        if self._watch and backward not in (-1, self._backward):
            self._backward = backward
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._remember))  # queued from a callback, it runs after those of DDP and FSDP2

    def _remember(self) -> None:
        gradients = self._gradients(self._parameters)
        known = fingerprints({name: local_part(one).to_dense() for name, one in gradients.items()})
        self._seen = {name: (one._version, known[name]) for name, one in gradients.items()}

    def _gradients(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        return {name: gradient for name in names if (gradient := self._parameters[name].grad) is not None}

    def check_unchanged(self, *, unscaled: bool) -> None:
        """As `Gradients.check_unchanged`."""
        gradients = self._gradients(self._seen)
        changed = [name for name, one in gradients.items() if one._version != self._seen[name][0]]
        if not (changed or unscaled):
            known = {name: seen[1] for name, seen in self._seen.items()}
            changed = differing(known, {name: local_part(one).to_dense() for name, one in gradients.items()})
        if changed:
            raise FailedPrecondition(
                f"tensor {changed[0]!r}: its gradient was changed between backward() and step(), for example by "
                "clip_grad_norm_(), before it was averaged with the other groups; nothing was applied",
                CHANGED,
            )

    def discard(self) -> None:
        self._seen = {}
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._hooks:
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(self._hook)

    def close(self) -> None:
        for hook in self._hooks.values():
            hook.remove()
