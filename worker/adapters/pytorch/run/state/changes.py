"""Finds changes to the *set-up*, which is the state of the objects before `Run` restores them (J9 lasting-changes).

Restoring would undo such a change. It is therefore rejected, or applied on top of the restored state.
"""

from __future__ import annotations

import copy
import logging
import re
import time
import warnings
import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from paramserver.worker.tracking import ObjectState, State, Stateful, leaves, mapped

log = logging.getLogger("paramserver")

trained: weakref.WeakSet[Any] = weakref.WeakSet()
"""The optimizers whose rates are no longer those of a set-up, for example in a notebook that creates a second run."""
_SCHEDULED = ("lr", "momentum", "betas")
_LENGTH = re.compile("T_max|total_steps|total_iters|end_step|t_initial|num_training_steps")
_INTERNAL = re.compile(r"(^|\[')(class|paramserver\.\w+)('\])?$")
_DAY_S, _ITEMS_MAX = 86_400, 10_000


@dataclass(frozen=True, slots=True)
class Change:
    name: str
    key: Any
    before: Any
    now: Any

    @property
    def extends(self) -> bool:
        """Whether this is a longer schedule, which follows from a larger number of steps."""
        numbers = all(isinstance(one, int | float) for one in (self.before, self.now))
        return isinstance(self.key, str) and bool(numbers and _LENGTH.search(self.key) and self.now > self.before)

    def report_undone(self, stored: Any, *, acceptable: bool = False) -> None:
        if self.now != self.before and repr(self.now) != repr(stored):
            remedy = "pass accept_changes=True" if acceptable else "assign it after Run()"
            log.warning("%s; the stored value is restored, unless you %s", self, remedy)

    def __str__(self) -> str:
        name, key = (
            (f"group {self.key[0]} of {self.name}", self.key[1])
            if isinstance(self.key, tuple)
            else (self.name, self.key)
        )
        key = re.sub(r"(^fields|\['fields'\])\['(\w+)'\]", r".\2", key).lstrip(".")
        return f"{name} was created with {key}={self.before!r:.200}, but now has {key}={self.now!r:.200}"


def is_scheduler(target: Any) -> bool:
    special = isinstance(target, torch.optim.Optimizer | torch.nn.Module)
    optimizes = hasattr(target, "optimizer") or hasattr(target, "optimizers")
    return not special and optimizes and (isinstance(target, LRScheduler) or "sched" in type(target).__name__.lower())


def has_trained(optimizer: Any) -> bool:
    """Some optimizers, such as Adagrad, begin with a state at step 0."""
    states = (one for one in optimizer.state.values() if isinstance(one, Mapping) and one)
    return optimizer in trained or any(bool(one.get("step", True)) for one in states)


def group_settings(optimizer: Any) -> dict[Any, Any]:
    found, used = {}, has_trained(optimizer)
    for at, group in enumerate(optimizer.param_groups):
        for key, given in group.items():
            value: Any = float(given) if torch.is_tensor(given) and given.numel() == 1 else given
            numbers = type(value) in (tuple, list) and value and all(type(one) in (int, float) for one in value)
            plain = numbers or value is None or type(value) in (bool, int, float, str)
            if plain and not (used and (key in _SCHEDULED or "lr" in key)):
                found[at, key] = tuple(value) if numbers else value
    return found


def scheduler_settings(scheduler: ObjectState) -> dict[Any, Any]:
    state = scheduler.get().values
    if _steps(state) > 0:
        return {}
    found = {path: one for path, one in leaves(state).items() if type(one) in (bool, int, float, str)}
    found = {path: one for path, one in found.items() if "milestones" not in path and "_last_lr" not in path}
    found["type"] = type(getattr(scheduler.target, "scheduler", scheduler.target)).__name__
    return found | {path: repr(sorted(one)) for path, one in _milestones(state, "").items()}


def _milestones(state: Any, path: str) -> dict[str, Any]:
    if not isinstance(state, Mapping):
        return {}
    found = {path + key: state[key] for key in ("milestones", "_milestones") if key in state}
    for at, inner in enumerate(state.get("_schedulers", ())):
        found |= _milestones(inner, f"{path}_schedulers[{at}].")
    return found


def _steps(state: Any) -> int:
    """Return the number of calls of `step` that the state of a PyTorch scheduler shows."""
    counts = (one for path, one in leaves(state).items() if "last_epoch" in path and type(one) in (int, float))
    return int(state.get("last_epoch", max(counts, default=0))) if isinstance(state, Mapping) else 0


def other_settings(state: Any) -> dict[Any, Any]:
    """Return the numbers, strings and flat sequences in a state, except for timestamps and the states of generators."""

    def is_leaf(one: Any, _path: str) -> bool:
        if isinstance(one, Mapping):
            return "bit_generator" in one
        return type(one) in (list, tuple) and not any(isinstance(item, Mapping) for item in one[:_ITEMS_MAX])

    def is_plain(one: Any) -> bool:
        if type(one) in (list, tuple):
            return len(one) <= _ITEMS_MAX and all(map(is_plain, one))
        is_time = type(one) is float and one >= 99 and any(abs(one - now) <= _DAY_S for now in clocks)
        return one is None or (type(one) in (bool, int, float, str) and not is_time and one == one)

    clocks, found = (time.time(), time.monotonic()), leaves(state, is_leaf).items()
    return {path: copy.deepcopy(one) for path, one in found if is_plain(one) and not _INTERNAL.search(path)}


class Setup(Stateful):
    """The settings of each object by its name."""

    per_rank = True

    def __init__(self, settings: Mapping[str, Mapping[Any, Any]]) -> None:
        self._settings = {name: dict(one) for name, one in settings.items()}

    def get(self) -> State:
        return State(None, self._settings)

    def set(self, state: State) -> None:
        """Keep the stored settings that this job cannot see."""
        for name in self._settings.keys() & state.facts.keys():
            self._settings[name] = state.facts[name] | self._settings[name]

    def changes(self, stored: Mapping[str, Mapping[Any, Any]]) -> list[Change]:
        pairs = ((name, key, one) for name, own in self._settings.items() for key, one in own.items())
        found = (Change(name, key, stored[name][key], one) for name, key, one in pairs if key in stored.get(name, ()))
        return [one for one in found if one.before != one.now and one.now == one.now and not _is_shuffled(one)]

    def keep(self, change: Change) -> None:
        self._settings[change.name][change.key] = change.before


def _is_shuffled(change: Change) -> bool:
    """A script may draw another order of its samples or files at each start. The stored order then continues."""
    both = [sorted(map(repr, one)) for one in (change.before, change.now) if type(one) is list and len(one) > 4]
    return len(both) == 2 and both[0] == both[1]


def with_changes(state: State, changes: Iterable[Change]) -> State:
    """Return an object's state with the new values."""
    values = {one.key: one.now for one in changes}
    changed = mapped(state.values, lambda item, path: values.get(path, item), is_leaf=lambda _, path: path in values)
    return State(changed, state.facts)


def fast_forward(schedulers: Mapping[str, Any], stored: Mapping[str, State]) -> list[str]:
    """Step the script's new schedulers as often as their stored states show. Return those that support this."""
    inner = (
        (at, getattr(one, "scheduler", one), _steps(stored[at].values))
        for at, one in schedulers.items()
        if at in stored
    )
    usable = [one for one in inner if isinstance(one[1], LRScheduler) and not isinstance(one[1], ReduceLROnPlateau)]
    with warnings.catch_warnings(action="ignore"):  # The optimizer has not stepped yet.
        for step in range(max((count for *_, count in usable), default=0)):
            for _, scheduler, count in usable:
                if step < count:
                    scheduler.step()
    return [one for one, *_ in usable]


def set_groups(groups: Any, changes: Iterable[Change], scheduled: Iterable[Any] = ()) -> None:
    """Apply changes to the stored groups of an optimizer. `scheduled` has the script's groups, if their rates apply."""
    for one in (one for one in changes if one.key[0] < len(groups)):
        group, key = groups[one.key[0]], one.key[1]
        # Keep the decay that the script or a plateau scheduler has applied since the start.
        decayed = key == "lr" and one.before and group.get(key) != one.before
        value = group[key] * one.now / one.before if decayed else one.now
        group[key] = group[key].fill_(value) if torch.is_tensor(group.get(key)) else value
    for group, own in zip(groups, scheduled, strict=False):
        keys = ("lr", "initial_lr", "max_lr", "min_lr", "swa_lr", "max_momentum", "base_momentum")
        group.update({key: own[key] for key in own.keys() & {*keys, *_SCHEDULED * ("max_momentum" in group | own)}})
