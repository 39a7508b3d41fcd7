"""Records what the step after a version sees and produces, and compares it after a restart (J8 checked-resume)."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprint
from paramserver.worker.adapters.pytorch.resume.random_state import random_state
from paramserver.worker.adapters.pytorch.resume.samples import is_readable
from paramserver.worker.adapters.pytorch.run.state.gradients import Gradients
from paramserver.worker.adapters.pytorch.run.state.results import CHANGE, GRADIENTS, Result, agree
from paramserver.worker.tracking import missing, tensors_in

log = logging.getLogger("paramserver")

WAIT_S, WAIT_MAX_S = 2.0, 60.0
"""A version waits for twice the duration of a step, within these limits. It then stores what has been seen so far."""
_TENSORS_MAX, _RATE = 8, "the learning rate"


class Witness:
    """An observation lasts from one boundary to the next. Other steps cost nothing."""

    def __init__(self, gradients: Gradients | None, optimizers: Mapping[str, Any], rank: int) -> None:
        self._gradients, self._optimizers, self._rank = gradients, optimizers, rank
        self._seen: dict[str, Any] = {}
        self._result: Result | None = None
        self._expected: tuple[int, Mapping[str, Any]] = 0, {}
        self._done = threading.Event()

    def watch(self, step_s: float = 0) -> Callable[..., dict[str, Any]]:
        """Begin an observation, and return a function with which another thread waits for it."""
        self.stop()
        seen, done = self._seen, self._done = dict[str, Any](), threading.Event()
        self._result = Result(self._gradients) if self._gradients else None

        def result(wait_s: float = max(WAIT_S, min(2 * step_s, WAIT_MAX_S))) -> dict[str, Any]:
            done.wait(wait_s)
            return seen.copy()

        return result

    def expect(self, step: int, seen: Mapping[str, Any], *, rates: bool, settings: bool) -> None:
        """Warn if the next step differs from `seen`, apart from the effects of changed `rates` or `settings`."""
        self.watch()
        ignored = (() if rates else (_RATE, CHANGE)) if settings else (_RATE, CHANGE, GRADIENTS)
        self._expected = step, {key: one for key, one in seen.items() if not key.startswith(ignored)}

    def fetched(self, loader: Any, batch: Any) -> None:
        if self._result is not None and (key := f"the batch from {loader.name}") not in self._seen:
            # A GPU may round differently while it augments a batch. The result still covers such a tensor.
            tensors = filter(is_readable, list(tensors_in(batch).values())[:_TENSORS_MAX])
            exact = (one.detach().cpu() if one.is_cpu or not one.is_floating_point() else None for one in tensors)
            self._seen[key] = [None if one is None else bytes(fingerprint(one)).hex() for one in exact]

    @internals.uncompiled
    def stepped(self, optimizer: torch.optim.Optimizer | None = None) -> None:
        """Note the random state and the rates at the first optimizer step, before the script logs or evaluates."""
        if self._result is not None and not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
            state = random_state()
            words = state["python"][1], state["numpy"]["state"]["key"], state["numpy"]["state"]["pos"]
            generators = {"Python": words[0], "NumPy": np.append(*words[1:]), "PyTorch": state["torch"].numpy()}
            generators |= {} if state["cuda"] is None else {"the GPU": state["cuda"].numpy()}
            for key, one in generators.items():
                self._seen.setdefault(f"the random state of {key}", digest([one.data]).hex())
            for name, own in self._optimizers.items():
                rates = (f"{float(one.get('lr') or 0):.6g}" for one in own.param_groups)
                self._seen.setdefault(f"{_RATE} of {name}", ", ".join(rates))
            self._result.stepped(optimizer)

    def step_ended(self, *, needs_rates: bool = False) -> None:
        """With `needs_rates`, raise if the learning rates differ. Any other difference may be rounding or chance."""
        if self._result is not None:
            self.stepped()
            self._seen |= self._result.summary()
            self.stop(needs_rates=needs_rates)

    def stop(self, *, needs_rates: bool = False) -> None:
        (step, expected), self._expected, self._result = self._expected, (0, {}), None
        self._done.set()
        found = _differences(expected, self._seen)
        if needs_rates and (rates := [one for one in found if one.startswith(_RATE)]):
            cause = f"step {step} differs from the same step before the restart, in {', '.join(rates)}"
            remedy = "pass the scheduler to Run, or pass accept_changes=True if you have changed the schedule"
            missing.report(cause, remedy, exact=True)
        if found:
            message = "step %d on rank %d differs from the same step before the restart, in %s; pass every loader, "
            message += "module and other object that it depends on to Run"
            log.warning(message, step, self._rank, ", ".join(found))


def _differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Name the inputs that differ, or else the results."""
    found, keys = [], [key for key in before if key in now and before[key] != now[key]]
    for key in (key for key in keys if not key.startswith((GRADIENTS, CHANGE))):
        pairs = zip(before[key], now[key], strict=False)  # The job may have moved between the CPU and a GPU.
        if type(now[key]) is str or any(type(one) is type(other) is str and one != other for one, other in pairs):
            found.append(f"{key} ({now[key]} instead of {before[key]})" if key.startswith(_RATE) else key)
    rounded = any(before[key]["digest"] != now[key]["digest"] for key in keys if key.startswith(GRADIENTS))
    results = ((key, rounded and key.startswith(CHANGE)) for key in keys if key.startswith((GRADIENTS, CHANGE)))
    return found or [key for key, magnified in results if not agree(before[key], now[key], magnified=magnified)]
