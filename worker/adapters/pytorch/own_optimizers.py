"""The script's own optimizers, when they run on the workers: which ones need that, their step, and their state."""

from __future__ import annotations

import contextlib
import inspect
from collections import ChainMap, Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any

import torch

from paramserver.numerics.optimizers import Replace
from paramserver.worker.adapters.pytorch.connection import once_free
from paramserver.worker.adapters.pytorch.hyperparameters import check_not_wrapped, lacked_by_servers
from paramserver.worker.adapters.pytorch.settings import OptimizerSettings, other_place
from paramserver.worker.adapters.pytorch.state.shared_state import needing_new_servers
from paramserver.worker.adapters.pytorch.state.snapshot import NO_LIMIT, Snapshot, difference, leaves, mapped, placed
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api import plain_data
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model
from paramserver.worker.errors import FailedPrecondition, InvalidArgument, SpecMismatch

_PARAMETERS = ("params", "param_names")
_BASE_ATTRIBUTES = {*vars(torch.optim.SGD([torch.zeros(1)])), "_opt_called", "_warned_capturable_if_run_uncaptured"}


def reason_for_workers(optimizer: Any, update_on: object) -> str | None:
    """Why the optimizer runs on the workers, or None if the servers run it. Raises InvalidArgument."""
    if update_on not in (None, "servers", "workers"):
        raise InvalidArgument(f"update_on {update_on!r}", "expected 'servers', 'workers' or None")
    if update_on is not None:
        return "update_on='workers'" if update_on == "workers" else None
    if isinstance(optimizer, list | tuple):
        return "a list of optimizers"
    return lacked_by_servers(optimizer) if isinstance(optimizer, torch.optim.Optimizer) else None


class OwnOptimizers:
    """One optimizer or several with different parameters, which look like one."""

    def __init__(self, given: Any) -> None:
        """Raises InvalidArgument."""
        self.members: list[torch.optim.Optimizer] = list(given) if isinstance(given, list | tuple) else [given]
        if not self.members or not all(isinstance(one, torch.optim.Optimizer) for one in self.members):
            raise InvalidArgument(
                f"{given!r:.80} cannot run on the workers", "pass a torch.optim.Optimizer, or a list of them"
            )
        for one in self.members:
            _check_usable(one)
        parameters = [id(one) for group in self.param_groups for one in group["params"]]
        if len(set(parameters)) < len(parameters):
            raise InvalidArgument(
                "a parameter is in several optimizers or groups", "give each parameter to one of them"
            )
        self.name = " and ".join(type(one).__name__ for one in self.members)
        self._stepping = False
        self._opaque = [{key for key in group if _is_opaque(key, group[key])} for group in self.param_groups]
        """By group: the keys with values such as a function or a dtype, which the script sets again at a restart."""
        self._initial = plain_data.copy([dict(group) for group in self.storable_groups()])
        self._attributes = [{name: _contents(value) for name, value in _own_vars(one)} for one in self.members]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        first, *others = self.members
        return [group for one in self.members for group in one.param_groups] if others else first.param_groups

    @property
    def defaults(self) -> dict[str, Any]:
        """Only keys that all groups have, because PyTorch adds the others to them."""
        groups = self.param_groups
        return {key: value for key, value in self.members[0].defaults.items() if all(key in one for one in groups)}

    @property
    def state(self) -> Any:
        return ChainMap(*(one.state for one in self.members)) if len(self.members) > 1 else self.members[0].state

    def storable_groups(self) -> list[Any]:
        return [_StorableGroup(self, at, hidden) for at, hidden in enumerate(self._opaque)]

    def step(self, *, skip: bool) -> None:
        self._stepping = True
        try:
            for one in self.members:
                one._opt_called = True  # or a scheduler warns after a skipped step
                if not skip:
                    one.step()
        finally:
            self._stepping = False

    def register_step_pre_hook(self, hook: Callable[..., None]) -> _Hooks:
        """The hook runs only if the script itself steps one of the optimizers."""

        def outside(*arguments: Any) -> None:
            if not self._stepping:
                hook(*arguments)

        return _Hooks(one.register_step_pre_hook(outside) for one in self.members)

    # --- the state dict of PyTorch, for the script's own checkpoints

    def state_dict(self) -> dict[str, Any]:
        states = [one.state_dict() for one in self.members]
        return {"optimizers": states} if len(states) > 1 else dict(states[0])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        states = state["optimizers"] if len(self.members) > 1 else [{k: v for k, v in state.items() if k != "step"}]
        for one, own in zip(self.members, states, strict=True):
            _load(one, own)

    # --- the state that the servers store

    def capture(self, names: Mapping[int, str]) -> dict[str, Any]:
        """`names`: of the parameters, by their `id`. Raises InvalidArgument."""
        states = []
        for one, initial in zip(self.members, self._attributes, strict=True):
            state, own = dict(one.state_dict()), _names_in(one, names)
            state.pop("param_groups", None)
            if isinstance(state.get("state"), Mapping):
                by_name = ((own.get(key, key), value) for key, value in state["state"].items())
                state["state"] = dict(sorted(by_name, key=lambda item: str(item[0])))
            states.append({**state, "paramserver.attributes": _attributes(one, initial)})
        groups = [{key: group[key] for key in sorted(group)} for group in self.storable_groups()]
        changed = [
            [key for key in group if key not in initial or _encoded(group[key]) != _encoded(initial[key])]
            for group, initial in zip(groups, self._initial, strict=True)
        ]
        return {"the optimizer": self.name, "param_groups": groups, "optimizers": states, "changed": changed}

    def restore(self, stored: Mapping[str, Any], names: Mapping[int, str], model: str) -> None:
        """Raises FailedPrecondition for the state of another optimizer, or one that does not load it exactly."""
        if stored["the optimizer"] != self.name:
            raise FailedPrecondition(
                f"model {model!r} was trained with {stored['the optimizer']}, but the script uses {self.name}",
                "use the same optimizer, or a new model name",
            )
        expected = Snapshot({"optimizers": stored["optimizers"]})
        for one, state in zip(self.members, map(dict, stored["optimizers"]), strict=True):
            for name, value in state.pop("paramserver.attributes").items():
                _set_attribute(one, name, value)
            if isinstance(state.get("state"), Mapping):
                positions = {name: key for key, name in _names_in(one, names).items()}
                state["state"] = {positions.get(key, key): value for key, value in state["state"].items()}
            current = one.state_dict()
            _load(one, state | {key: current[key] for key in ("param_groups",) if key in current})
        self.restore_groups(stored)
        # Digests depend on the type of the device.
        loaded = Snapshot({"optimizers": placed(self.capture(names)["optimizers"], None, "cpu")})
        if (found := difference(expected.header, loaded.header)) is not None:
            raise FailedPrecondition(
                f"load_state_dict() of {self.name} does not restore what state_dict() returned: {found}",
                "correct these methods, or keep all state in self.state and self.param_groups",
            )

    def restore_groups(self, stored: Mapping[str, Any]) -> None:
        """Restore the values that have changed during training. The script decides the others."""
        for group, values, changed in zip(self.param_groups, stored["param_groups"], stored["changed"], strict=True):
            group.update({key: placed(values[key], group.get(key), "cpu") for key in changed})


class _Hooks(list[Any]):
    def remove(self) -> None:  # type: ignore[override]
        for hook in self:
            hook.remove()


class _StorableGroup(MutableMapping[str, Any]):
    """A parameter group without its opaque values."""

    def __init__(self, optimizers: OwnOptimizers, index: int, hidden: set[str]) -> None:
        self._optimizers, self._index, self._hidden = optimizers, index, hidden | set(_PARAMETERS)

    def __getitem__(self, key: str) -> Any:
        return self._optimizers.param_groups[self._index][key]

    def __setitem__(self, key: str, value: Any) -> None:
        self._optimizers.param_groups[self._index][key] = value

    def __delitem__(self, key: str) -> None:
        del self._optimizers.param_groups[self._index][key]

    def __iter__(self) -> Iterator[str]:
        return (key for key in self._optimizers.param_groups[self._index] if key not in self._hidden)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _check_usable(optimizer: torch.optim.Optimizer) -> None:
    name = type(optimizer).__name__
    check_not_wrapped(optimizer)
    if isinstance(optimizer, torch.optim.SparseAdam):
        hint = "Adam updates a paramserver.torch.Embedding as SparseAdam does"
        raise InvalidArgument(f"optimizer {name} is not supported, because the mean gradient is dense", hint)
    closure = inspect.signature(type(optimizer).step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise InvalidArgument(
            f"optimizer {name} is not supported, because it needs a closure, whose loss differs between ranks",
            "use an optimizer whose step() needs only the gradients",
        )


def _encoded(value: Any) -> bytes:
    return plain_data.dumps(value, "a hyperparameter", NO_LIMIT)


def _is_opaque(key: str, value: Any) -> bool:
    with contextlib.suppress(InvalidArgument):
        return key not in _PARAMETERS and not _encoded(value)
    return True


def _names_in(optimizer: torch.optim.Optimizer, names: Mapping[int, str]) -> dict[Any, str]:
    """The name of each parameter, by its key in a state dict."""
    return dict(enumerate(names[id(one)] for group in optimizer.param_groups for one in group["params"]))


def _own_vars(optimizer: torch.optim.Optimizer) -> list[tuple[str, Any]]:
    """The attributes that may hold state, which the inherited `state_dict` does not return."""
    if type(optimizer).state_dict is not torch.optim.Optimizer.state_dict:
        return []
    return [(name, value) for name, value in sorted(vars(optimizer).items()) if name not in _BASE_ATTRIBUTES]


def _parts(value: Any) -> list[Any]:
    """All keys and items of nested containers."""
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [part for item in value for part in _parts(item)]
    return [value]


def _contents(value: Any) -> bytes | None:
    """Shows whether an attribute has changed, apart from the values of tensors. None if it is not plain data."""
    with contextlib.suppress(InvalidArgument):
        return _encoded([id(one) if torch.is_tensor(one) else one for one in _parts(value)])
    return None


def _attributes(optimizer: torch.optim.Optimizer, initial: Mapping[str, bytes | None]) -> dict[str, Any]:
    """The attributes that hold tensors, or plain data that has changed. Raises InvalidArgument."""
    found: dict[str, Any] = {}
    for name, value in _own_vars(optimizer):
        items = _parts(value)
        if any(isinstance(one, torch.optim.Optimizer) and one.state is not optimizer.state for one in items):
            raise InvalidArgument(
                f"{type(optimizer).__name__}.{name} holds an optimizer whose state is missing from state_dict()",
                "pass a list of the inner optimizers instead, or define state_dict() and load_state_dict()",
            )
        tensors = any(torch.is_tensor(one) and not isinstance(one, torch.nn.Parameter) for one in items)
        if not tensors and _contents(value) in (None, initial.get(name)):
            continue
        if isinstance(value, Mapping):
            ids = {id(one) for group in optimizer.param_groups for one in group["params"]}
            if any(torch.is_tensor(key) or key in ids for key in value):  # a new process has other keys
                raise InvalidArgument(
                    f"{type(optimizer).__name__}.{name} holds state that is missing from state_dict()",
                    "keep it in self.state",
                )
        if tensors or not any(map(torch.is_tensor, items)):  # copies must not replace references to parameters
            found[name] = value
    return found


def _set_attribute(optimizer: torch.optim.Optimizer, name: str, stored: Any) -> None:
    current = getattr(optimizer, name, None)
    value = placed(stored, current, optimizer.param_groups[0]["params"][0].device)
    if isinstance(current, defaultdict | Counter) and isinstance(value, dict):  # stored as a plain dictionary
        current.clear()
        current.update(value)
    else:
        setattr(optimizer, name, value)


def _load(optimizer: torch.optim.Optimizer, state: Mapping[str, Any]) -> None:
    """Load a state dict, but keep the types of its tensors, which PyTorch converts to those of the parameters."""
    groups, parameters = optimizer.param_groups, [one for group in optimizer.param_groups for one in group["params"]]
    optimizer.load_state_dict(dict(state))
    if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = groups
    given = state.get("state")
    for key, own in given.items() if isinstance(given, Mapping) else ():
        if isinstance(key, int) and key < len(parameters) and parameters[key] in optimizer.state:
            optimizer.state[parameters[key]].update(_as_given(own, optimizer.state[parameters[key]]))


def _as_given(given: Any, loaded: Any) -> Any:
    """`given`, with each tensor on the device that it was loaded to. PyTorch also turns strings into other values."""
    devices = {path: one.device for path, one in leaves(loaded).items() if torch.is_tensor(one)}
    return mapped(given, lambda one, path: one.to(devices.get(path, one.device)) if torch.is_tensor(one) else one)


class OwnSettings(OptimizerSettings):
    """The model of optimizers that run on the workers. The servers only replace its values."""

    def _translate(self, optimizer: Any) -> None:
        return None

    @property
    def grouped(self) -> bool:
        return True

    def open_model(self, client: Client, open_with: Callable[..., Model], weights: ModuleWeights) -> Model:
        groups: Sequence[Replace] = [Replace()] * len(self.optimizer.param_groups)
        try:
            with needing_new_servers(f"{self.optimizer.name} on the workers"):
                return once_free(lambda: open_with(optimizer=groups[0], param_groups=groups))
        except SpecMismatch as mismatch:
            found = mismatch.found
            if found is None:
                raise
            if not isinstance(found.optimizer, Replace):
                raise other_place(mismatch, "the servers", found.optimizer.kind) from None
            return once_free(lambda: open_with(found, optimizer=groups[0], param_groups=groups))

    def current(self) -> Any:
        return None
