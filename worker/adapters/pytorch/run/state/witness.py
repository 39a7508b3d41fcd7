"""Records what the step after a version sees, and compares it after a restart (J8 checked-resume).

An observation lasts from the boundary until the first forward pass with gradients, or else until the next boundary.
Nothing is installed in other steps.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprint
from paramserver.worker.adapters.pytorch.resume.nested import tensors_in
from paramserver.worker.adapters.pytorch.resume.random_state import random_state

log = logging.getLogger("paramserver")

WAIT_S = 2.0
"""How long an upload waits for the forward pass. It then stores what has been seen so far."""
_SAMPLES, _TENSORS_MAX, _TOLERANCE = 16, 8, 0.03
_FORWARD, _STEP, _RATE = "at the forward pass", "after the step", "the learning rate"


class Witness:
    def __init__(self, modules: Mapping[str, torch.nn.Module], optimizers: Mapping[str, Any], rank: int) -> None:
        self._modules, self._optimizers, self._rank = modules, optimizers, rank
        self._seen: dict[str, Any] | None = None
        self._expected: tuple[int, Mapping[str, Any]] | None = None
        self._done = threading.Event()
        self._hooks: list[Any] = []
        self._owners: dict[int, str] = {}
        self._thread = 0

    def watch(self) -> Callable[[], dict[str, Any]]:
        """Begin an observation, and return a function with which another thread waits for it."""
        self._begin(hooks=not internals.has_compiled())
        seen, done = self._seen, self._done
        assert seen is not None

        def result() -> dict[str, Any]:
            done.wait(WAIT_S)
            return seen.copy()

        return result

    def expect(self, step: int, seen: Mapping[str, Any], *, rates: bool) -> None:
        """Observe the step that follows a restart, and warn if it differs from `seen`."""
        self._begin(hooks=any(key.endswith(_FORWARD) for key in seen))
        self._expected = step, {key: one for key, one in seen.items() if rates or not key.startswith(_RATE)}

    def _begin(self, *, hooks: bool) -> None:
        self.stop()
        self._seen, self._done, self._thread = {}, threading.Event(), threading.get_ident()
        layers = [(name, one) for name, module in [*self._modules.items()][::-1] for one in module.modules()]
        self._owners = {id(one): name for name, one in layers}
        # A hook within compiled code would make PyTorch compile it again.
        compiled = [one for _, one in layers if type(one).__name__ == "OptimizedModule"]
        self._hooks = [one.register_forward_pre_hook(self._before_forward, with_kwargs=True) for one in compiled]
        if hooks and layers and not compiled:
            self._hooks = [register_module_forward_pre_hook(self._before_forward)]

    def fetched(self, loader: Any, batch: Any) -> None:
        if self._seen is not None and (key := f"the batch from {loader.name}") not in self._seen:
            self._seen[key] = _summary(batch)

    def _before_forward(self, module: torch.nn.Module, *inputs: Any) -> None:
        if torch.compiler.is_compiling() or self._seen is None or threading.get_ident() != self._thread:
            return
        if torch.is_grad_enabled() and id(module) in self._owners and (summary := _summary(inputs)):
            self._seen[f"the input of {self._owners[id(module)]}"] = summary
            self._finish(_FORWARD)

    def step_ended(self) -> None:
        self._finish(_STEP)

    def _finish(self, when: str) -> None:
        if self._seen is not None:
            state = random_state()
            words = state["python"][1], state["numpy"]["state"]["key"], state["numpy"]["state"]["pos"]
            generators = {"Python": words[0], "NumPy": np.append(*words[1:]), "PyTorch": state["torch"].numpy()}
            generators |= {} if state["cuda"] is None else {"the GPU": state["cuda"].numpy()}
            self._seen |= {
                f"the random state of {key} {when}": digest([one.data]).hex() for key, one in generators.items()
            }
            for name, optimizer in self._optimizers.items():
                rates = (one.get("lr") for one in optimizer.param_groups)
                self._seen[f"{_RATE} of {name} {when}"] = ", ".join(f"{float(one or 0):.6g}" for one in rates)
        self.stop()

    def stop(self) -> None:
        seen, expected, self._seen, self._expected = self._seen, self._expected, None, None
        while self._hooks:
            self._hooks.pop().remove()
        self._done.set()
        if seen is not None and expected is not None and (found := _differences(expected[1], seen)):
            log.warning(
                "step %d on rank %d differs from the same step before the restart, in %s; pass every loader, generator "
                "and other object that the step depends on to Run",
                expected[0],
                self._rank,
                ", ".join(found),
            )


@torch.no_grad()
def _summary(value: Any) -> list[Any]:
    """Return a digest of each tensor. Arithmetic on a GPU may round differently, so return a sample of its results."""
    found: list[Any] = []
    for one in list(tensors_in(value).values())[:_TENSORS_MAX]:
        if type(one) is not torch.Tensor or one.layout is not torch.strided or one.is_nested or one.is_meta:
            continue
        if one.is_quantized or one.is_complex() or not one.numel() or internals.is_transformed(one):
            continue
        if one.is_cpu or not one.is_floating_point():
            found.append(bytes(fingerprint(one.detach().cpu())).hex())
        else:
            sample = one.detach().flatten()[:: one.numel() // _SAMPLES | 1].float().cpu()
            found.append([value if math.isfinite(value) else 0.0 for value in sample.tolist()])
    return found


def _differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    found = []
    for key in (key for key in before if key in now):
        name = key.removesuffix(_FORWARD).removesuffix(_STEP).strip()
        if key.startswith(_RATE) and before[key] != now[key]:
            found.append(f"{name} ({now[key]} instead of {before[key]})")
        elif not (before[key] == now[key] or (isinstance(now[key], list) and _are_close(before[key], now[key]))):
            found.append(name)
    return found


def _are_close(before: Sequence[Any], now: Sequence[Any]) -> bool:
    def close(one: Any, other: Any) -> bool:
        if isinstance(one, str) or isinstance(other, str):  # The job may have moved between the CPU and a GPU.
            return one == other or type(one) is not type(other)
        return len(one) == len(other) and math.dist(one, other) <= _TOLERANCE * math.hypot(*one)

    return len(before) == len(now) and all(map(close, before, now))
