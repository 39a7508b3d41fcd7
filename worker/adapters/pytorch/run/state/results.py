"""Summarizes the *result* of one step: its gradients, and the change of the weights (J8 checked-resume)."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.resume.samples import sample
from paramserver.worker.adapters.pytorch.run.state.gradients import Gradients

GRADIENTS, CHANGE = "the gradients of", "the change of the weights of"
TOLERANCE, THREADS_TOLERANCE = 0.03, 1e-4
"""The relative error that counts as rounding on a GPU or another processor, and on several threads of the same CPU."""
_MAGNIFIED_TOLERANCE = 0.3  # An optimizer such as Muon magnifies the rounding errors of its gradients.
_TENSORS, _MATRICES, _SUMS = 64, 6, 16


class Result:
    """Create this before the step. It samples about `_TENSORS` parameters of each object."""

    def __init__(self, gradients: Gradients) -> None:
        self._gradients, self._objects = gradients, dict[str, list[tuple[str, torch.Tensor]]]()
        for name, one in gradients.parameters.items():
            if one.is_floating_point() and (one.requires_grad or isinstance(one, torch.nn.Parameter)):
                self._objects.setdefault(name.partition(".")[0], []).append((name, one))
        self._weights = dict(pair for own in self._objects.values() for pair in own[:: -(len(own) // _TENSORS | 1)])
        self._before = {name: sample(one) for name, one in self._weights.items()}
        self._used: dict[str, torch.Tensor] = {}

    def stepped(self, optimizer: torch.optim.Optimizer | None) -> None:
        own = {id(one) for group in getattr(optimizer, "param_groups", ()) for one in group["params"]}
        for name, one in self._weights.items():
            if id(one) in own and one.grad is not None and name not in self._used:
                self._used[name] = sample(one.grad)

    def summary(self) -> dict[str, Any]:
        """Call this after the step. Without an optimizer step, the accumulated gradients count."""
        used = self._used or {
            key: sample(one) for key, one in self._gradients.pending().items() if key in self._weights
        }
        after = ((name, sample(self._weights[name]), one) for name, one in self._before.items())
        change = {name: now - one.to(now.device) for name, now, one in after if now.shape == one.shape}
        on_cpu = not torch.cuda.is_initialized() and all(one.is_cpu for one in self._before.values())
        cpu = [torch.backends.cpu.get_cpu_capability(), torch.get_num_threads()] if on_cpu else None
        return {
            f"{kind} {owner}": {"cpu": cpu, **self._describe({key: found[key] for key, _ in own if key in found}, kind)}
            for kind, found in ((GRADIENTS, used), (CHANGE, change))
            for owner, own in self._objects.items()
        }

    def _describe(self, samples: Mapping[str, torch.Tensor], kind: str) -> dict[str, Any]:
        """Return a digest of all samples. For a few matrices, add the error that rounding explains, and some sums."""
        values = {name: one.cpu().nan_to_num(0, 0, 0) for name, one in samples.items()}
        # The gradient of a vector may consist of rounding errors alone, like that of a bias before a normalization.
        names, sums = [name for name in values if self._weights[name].ndim > 1] or list(values), {}
        for name in names[:: -(len(names) // _MATRICES + 1)]:
            one, precision = values[name], torch.finfo(self._weights[name].dtype).eps
            rounding = precision * float(self._before[name].nan_to_num(0, 0, 0).norm()) if kind == CHANGE else 0.0
            own = torch.nn.functional.pad(one, (0, -len(one) % _SUMS)).view(-1, _SUMS).sum(0).tolist()
            sums[name] = [float(f"{number:.6g}") for number in (rounding, *own)]
        # A gradient of zeros equals a missing one.
        return {"digest": digest([one.numpy().data for one in values.values() if one.any()]).hex(), "sums": sums}


def agree(before: Mapping[str, Any], now: Mapping[str, Any], *, magnified: bool = False) -> bool:
    """Compare two entries of a summary. Only one thread of the same kind of CPU always rounds in the same way."""
    same_cpu = before["cpu"] is not None and before["cpu"] == now["cpu"]
    if before["digest"] == now["digest"] or (same_cpu and now["cpu"][1] == 1):
        return bool(before["digest"] == now["digest"])
    tolerance = _MAGNIFIED_TOLERANCE if magnified else THREADS_TOLERANCE if same_cpu else TOLERANCE
    pairs = ((one, now["sums"][name]) for name, one in before["sums"].items() if name in now["sums"])
    return all(math.dist(one[1:], other[1:]) <= one[0] + tolerance * math.hypot(*one[1:]) for one, other in pairs)
