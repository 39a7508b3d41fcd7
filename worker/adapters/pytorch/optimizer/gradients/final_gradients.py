"""Detects whether the script changes the gradients of a DDP or FSDP2 module between `backward()` and `step()`.

DDP and FSDP2 average the gradients within their process group, so the values are final only when the backward pass has
ended. This module takes their fingerprints (checksums) at that point, and compares them in `step()`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.fingerprint import Fingerprint, differing, fingerprints
from paramserver.worker.adapters.pytorch.common.process_group import is_offloaded, local_part, sharded_modules
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import CHANGED
from paramserver.worker.adapters.pytorch.optimizer.gradients.uses import GradientUses
from paramserver.worker.adapters.pytorch.optimizer.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker


class FinalGradients:
    """Remembers the gradients at the end of each backward pass, so that `step()` can detect changes."""

    def __init__(
        self, module: torch.nn.Module, parameters: Mapping[str, torch.nn.Parameter], *, watch: bool, averaged: bool
    ) -> None:
        """Register the gradient hooks. `GradientCollector` documents `watch` and `averaged`."""
        self._parameters, self._watch = parameters, watch
        self.uses = GradientUses(enabled=averaged, unscaled=self._note_unscaled)
        self._unscaled: set[str] = set()
        """The gradients whose fingerprints were taken after a GradScaler had unscaled them."""
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self.waiting = self.replaying = False
        """These flags have the same meaning as in `GradientCollector`."""
        self._seen: dict[str, tuple[int, Fingerprint]] = {}
        self._end = internals.BackwardEnd(self._remember, nested=True, last=True)
        self._hooks: dict[Any, Any] = {}
        # A hook on an offloaded parameter makes FSDP2 copy its gradient synchronously, so watch the outputs instead.
        for one in sharded_modules(module) if any(map(is_offloaded, parameters.values())) else ():
            self._hooks[one] = one.register_forward_hook(self._watch_outputs)
        self.discard()

    @internals.uncompiled
    def _watch_outputs(self, _module: torch.nn.Module, _inputs: Any, outputs: Any) -> None:
        for one in internals.tree_leaves(outputs):
            if torch.is_tensor(one) and one.grad_fn is not None:
                one.register_hook(self._hook)

    @internals.uncompiled
    def _hook(self, _: torch.Tensor) -> None:
        if self.tracker is not None:
            self.tracker.computing()
        if self._watch or self.uses.enabled:
            self._end.watch()

    def _remember(self) -> None:
        gradients = self._gradients(self._parameters)
        self._seen, self._unscaled = self._fingerprints(gradients if self._watch else {}), set()
        for name, gradient in gradients.items():
            self.uses.watch(name, gradient)

    def _note_unscaled(self, unscaled: Mapping[int, torch.Tensor]) -> None:
        gradients = {name: one for name, one in self._gradients(self._seen).items() if id(one) in unscaled}
        self._seen |= {name: (self._seen[name][0], new[1]) for name, new in self._fingerprints(gradients).items()}
        self._unscaled.update(gradients)

    def _fingerprints(self, gradients: Mapping[str, torch.Tensor]) -> dict[str, tuple[int, Fingerprint]]:
        known = fingerprints({name: local_part(one).to_dense() for name, one in gradients.items()})
        return {name: (internals.version(one), known[name]) for name, one in gradients.items()}

    def _gradients(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        return {name: gradient for name in names if (gradient := self._parameters[name].grad) is not None}

    def check_unchanged(self, *, unscaled: bool) -> None:
        """Raise FailedPrecondition if a gradient was changed after the backward pass.

        `unscaled` is True if a GradScaler has changed the values. For a gradient that was not watched meanwhile, such
        as a sharded one, only PyTorch's version counter is then compared.
        """
        self.uses.release()
        gradients = self._gradients(self._seen)
        changed = [name for name, one in gradients.items() if internals.version(one) != self._seen[name][0]]
        if not changed:
            known = {name: seen[1] for name, seen in self._seen.items()}
            compared = (name for name in gradients if not unscaled or name in self._unscaled)
            changed = differing(known, {name: local_part(gradients[name]).to_dense() for name in compared})
        if changed:
            raise FailedPrecondition(
                f"tensor {changed[0]!r}: its gradient was changed between backward() and step(), for example by "
                "clip_grad_norm_(), before it was averaged with the other groups; nothing was applied",
                CHANGED,
            )

    def discard(self) -> None:
        self._seen = {}
        self.uses.release()
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._hooks and not is_offloaded(parameter):
                self._hooks[name] = parameter.register_post_accumulate_grad_hook(self._hook)

    def close(self) -> None:
        self.uses.release()
        for hook in self._hooks.values():
            hook.remove()
