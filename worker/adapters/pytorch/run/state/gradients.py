"""Observes the optimizers' steps, and stores the gradients that no step has used yet."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.tracking import State, Stateful


class Gradients(Stateful):
    per_rank = True

    def __init__(self, parameters: Mapping[str, torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """`optimizers` has those that the run stores, also within other objects."""
        self.parameters, self._ids = parameters, set(map(id, parameters.values()))
        self.optimizers = list(optimizers)
        """The stored optimizers, followed by the others that have updated the run's parameters."""
        self._stored = len(optimizers)
        self.on_step: Callable[[], None] = lambda: None
        self.observe: Callable[[torch.optim.Optimizer], None] = lambda _: None
        self._created_at = weakref.WeakKeyDictionary[torch.optim.Optimizer, int]()
        """For each optimizer that is not stored, the number of boundaries before its first step."""
        self._boundaries = 0
        self.unstored: str | None = None
        """The class of an optimizer that is not stored, although it has carried its state over a boundary."""
        self._used: dict[int, list[tuple[torch.Tensor, weakref.ref[torch.Tensor], int]]] = {}
        """For each optimizer, two of the gradients of its last step, with their version counters."""
        self.close = register_optimizer_step_post_hook(self._after_step).remove

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if id(optimizer) not in self._used and not self._adopt(optimizer):
            return
        if optimizer.state and self._created_at.get(optimizer, self._boundaries) < self._boundaries:
            self.unstored = type(optimizer).__name__
        groups = optimizer.param_groups
        ends = (_with_gradient(groups, step) for step in (1, -1))
        self._used[id(optimizer)] = [
            (one, weakref.ref(one.grad), internals.version(one.grad)) for one in ends if one is not None
        ]
        self.observe(optimizer)
        self.on_step()

    def _adopt(self, optimizer: torch.optim.Optimizer) -> bool:
        if any(optimizer is one for one in self.optimizers):
            return True
        if self._ids and self._ids.isdisjoint(map(id, _parameters(optimizer))):
            return False
        if self._ids:
            self._created_at.setdefault(optimizer, self._boundaries)
        for old in self.optimizers[self._stored + 7 :]:  # A script may create one in every iteration.
            self._used.pop(id(old), None)
        self.optimizers[self._stored + 7 :] = [optimizer]
        return True

    def step_ended(self) -> None:
        """Note a boundary at which a version could be stored."""
        self._boundaries += 1

    def pending(self) -> dict[str, torch.Tensor]:
        """Return the gradients that have changed since the last step of their optimizer."""
        settled = [one for one in self.optimizers if self._is_settled(one)]
        waiting = {id(one) for own in self.optimizers if not self._is_settled(own) for one in _parameters(own)}
        if not waiting and self.optimizers:
            return {}
        waiting = (waiting if self.optimizers else self._ids) - {id(one) for own in settled for one in _parameters(own)}
        found = ((name, one.grad) for name, one in self.parameters.items() if id(one) in waiting)
        return {name: one for name, one in found if one is not None and one.layout is torch.strided}

    def _is_settled(self, optimizer: torch.optim.Optimizer) -> bool:
        marks = self._used.get(id(optimizer), ())
        same = (
            one.grad is None or (one.grad is used() and internals.version(one.grad) == at) for one, used, at in marks
        )
        return bool(marks) and all(same)

    def accumulating(self) -> bool:
        return bool(self.optimizers) and bool(self.get().values)

    def get(self) -> State:
        pending = self.pending()
        ends = [*pending.values()][:: max(1, len(pending) - 1)]
        cleared = all(not local_part(one).any() for one in ends) and all(
            not local_part(one).any() for one in pending.values()
        )
        return State({} if cleared else pending)

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        return self.parameters

    def set(self, state: State) -> None:
        for name, gradient in state.values.items():
            if name in self.parameters and self.parameters[name].requires_grad:
                self.parameters[name].grad = gradient


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [one for group in optimizer.param_groups for one in group["params"]]


def _with_gradient(groups: Sequence[Mapping[str, Any]], step: int) -> Any:
    return next((one for group in groups[::step] for one in group["params"][::step] if one.grad is not None), None)
