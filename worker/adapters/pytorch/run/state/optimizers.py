"""Gets, checks and sets the state of a run's optimizers."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.tracking import State, Stateful


class OptimizerState(Stateful):
    """An optimizer's own state dict. PyTorch's `get_optimizer_state_dict` is not used, because it can take a step."""

    def __init__(self, name: str, optimizer: torch.optim.Optimizer, known: Mapping[str, torch.Tensor]) -> None:
        """`known` has all parameters of the run, by name."""
        self.optimizer = self.target = optimizer
        self._known = known
        defaults = getattr(optimizer, "defaults", {}).items()
        self._settings = {key: repr(one) for key, one in defaults if type(one) in (int, float, tuple)}
        self._names = {id(one): key for key, one in reversed(list(known.items()))}
        for parameter in self._parameters():
            if id(parameter) not in self._names:
                raise InvalidArgument(
                    f"{name} trains a parameter of shape {tuple(parameter.shape)} that was not passed to Run",
                    "also pass the module that contains it, or the parameter itself",
                )

    def _parameters(self) -> list[torch.Tensor]:
        return [one for group in self.optimizer.param_groups for one in group["params"]]

    def _facts(self) -> dict[str, Any]:
        groups = [[self._names.get(id(one)) for one in group["params"]] for group in self.optimizer.param_groups]
        return {"class": type(self.optimizer).__name__, "groups": groups, "settings": self._settings}

    def old_settings(self, stored: Mapping[str, Any]) -> list[tuple[str, Any, Any]]:
        """Return the changed arguments of the constructor, with their old and new values. 0.5.0 stored only these."""
        pairs = stored["facts"].get("settings", {}).items()
        changed = ((key, before) for key, before in pairs if self._settings.get(key, before) != before)
        return [(key, ast.literal_eval(before), self.optimizer.defaults[key]) for key, before in changed]

    def get(self) -> State:
        return State(self.optimizer.state_dict(), self._facts())

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        before, now = stored["facts"], self._facts()
        if before["class"] != now["class"]:
            return f"the stored optimizer is {before['class']}, but the script's is {now['class']}"
        known, added = set(self._known), before["groups"][len(now["groups"]) :]
        if before["groups"][: len(now["groups"])] != now["groups"] or not all(map(known.issuperset, added)):
            return "the parameter groups contain other parameters, or contain them in another order"
        return None

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        names = (name for group in stored["facts"]["groups"] for name in group)
        owners = {f"state[{index}": self._known[name] for index, name in enumerate(names) if name in self._known}
        return {path: owners[key] for path in stored["tensors"] if (key := path.partition("]")[0]) in owners}

    def regrouped(self, state: State) -> State:
        """Return the script's own groups, with the stored state of those parameters that are still trained."""
        names = (name for group in state.facts["groups"] for name in group)
        stored = {name: state.values["state"].get(index) for index, name in enumerate(names)}
        own, groups = self.get(), state.values["param_groups"]
        found = (stored.get(name) for group in own.facts["groups"] for name in group)
        own.values["state"] = own.values["state"] | {index: one for index, one in enumerate(found) if one is not None}
        for group, before in zip(own.values["param_groups"], groups, strict=False):
            if len(groups) == len(own.facts["groups"]):
                group.update({key: one for key, one in before.items() if key not in ("params", "param_names")})
        return own

    def set(self, state: State) -> None:
        # The script may have added groups in an iteration that it does not repeat.
        for names in state.facts["groups"][len(self.optimizer.param_groups) :]:
            self.optimizer.add_param_group({"params": [self._known[name] for name in names]})
        # `load_state_dict` casts the state to the parameter's type, which would round float32 master weights. PyTorch's
        # own method gets empty tensors in their place, so that the device does not hold both types at once.
        stock = type(self.optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
        moments = state.values.get("state", {})
        owners = {index: one for index, one in enumerate(self._parameters()) if index in moments}
        empty = {
            index: {key: torch.empty(0) for key, value in moments[index].items() if _is_cast(value, one)}
            for index, one in owners.items()
            if stock
        }
        lean = {index: own | empty[index] if empty.get(index) else own for index, own in moments.items()}
        self.optimizer.load_state_dict(state.values | {"state": lean} if any(empty.values()) else state.values)
        for index, parameter in owners.items():
            for key, value in moments[index].items():
                loaded = self.optimizer.state[parameter].get(key)
                if key in empty.get(index, ()):
                    self.optimizer.state[parameter][key] = value
                elif torch.is_tensor(value) and torch.is_tensor(loaded) and loaded.dtype != value.dtype:
                    self.optimizer.state[parameter][key] = value.to(local_part(loaded).device)


def _is_cast(value: Any, parameter: torch.Tensor) -> bool:
    large = torch.is_tensor(value) and value.ndim and value.device == parameter.device
    return bool(large and value.dtype != parameter.dtype)
