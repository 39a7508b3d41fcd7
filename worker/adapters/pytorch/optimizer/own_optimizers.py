"""Wraps the script's own optimizers when they run on the workers instead of the servers.

This module decides which optimizers must run on the workers, runs their step, and converts their state to and from the
form that the servers store. `worker_update.py` decides when the state is stored.
"""

from __future__ import annotations

import contextlib
import inspect
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument, SpecMismatch
from paramserver.numerics.optimizers import Replace
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.connection import once_free
from paramserver.worker.adapters.pytorch.optimizer.hyperparameters import check_not_wrapped, lacked_by_servers
from paramserver.worker.adapters.pytorch.optimizer.originals import FixedGroups
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings, other_place
from paramserver.worker.adapters.pytorch.optimizer.state.server_state import ServerState
from paramserver.worker.adapters.pytorch.optimizer.state.shared_state import needing_new_servers
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.resume.snapshot import NO_LIMIT, Snapshot, difference, placed
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model
from paramserver.worker.tracking import leaves, mapped

_PARAMETERS = ("params", "param_names")
_BASE_ATTRIBUTES = {*vars(torch.optim.SGD([torch.zeros(1)])), *internals.OPTIMIZER_FLAGS}


def reason_for_workers(optimizer: Any, update_on: object) -> str | None:
    """Return the reason why the optimizer must run on the workers, or None if the servers will run it.

    Raises:
        InvalidArgument: `update_on` is invalid.
    """
    if update_on not in (None, "servers", "workers"):
        raise InvalidArgument(f"update_on {update_on!r}", "expected 'servers', 'workers' or None")
    if update_on is not None:
        return "update_on='workers'" if update_on == "workers" else None
    if isinstance(optimizer, list | tuple):
        return "a list of optimizers"
    return lacked_by_servers(optimizer) if isinstance(optimizer, torch.optim.Optimizer) else None


class OwnOptimizers:
    """Presents one or more optimizers with separate parameters as a single optimizer."""

    def __init__(self, given: Any) -> None:
        """Wrap an optimizer or a list of optimizers. Raises InvalidArgument if they cannot run on the workers."""
        self.members: list[torch.optim.Optimizer] = list(given) if isinstance(given, list | tuple) else [given]
        if not self.members or not all(isinstance(one, torch.optim.Optimizer) for one in self.members):
            raise InvalidArgument(
                f"{given!r:.80} cannot run on the workers", "pass a torch.optim.Optimizer, or a list of them"
            )
        for one in self.members:
            _check_usable(one)
            if isinstance(one.state, ServerState):  # It belongs to an earlier wrapper.
                one.state = defaultdict(dict)
        parameters = [id(one) for group in self.param_groups for one in group["params"]]
        if len(set(parameters)) < len(parameters):
            raise InvalidArgument(
                "a parameter is in several optimizers or groups", "give each parameter to one of them"
            )
        self.name = " and ".join(type(one).__name__ for one in self.members)
        self._stepping = False
        self._fixed = FixedGroups(self.param_groups)
        self._opaque = [{key for key in group if _is_opaque(key, group[key])} for group in self.param_groups]
        """For each group, the keys whose values cannot be stored, such as a function or a dtype.

        A restarted script sets these values again when it constructs the optimizer.
        """
        self._initial = plain_data.copy([dict(group) for group in self.storable_groups()])
        self._attributes = [{name: _contents(value) for name, value in _own_vars(one)} for one in self.members]

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        first, *others = self.members
        return [group for one in self.members for group in one.param_groups] if others else first.param_groups

    @property
    def defaults(self) -> dict[str, Any]:
        """The first optimizer's defaults, limited to the keys that exist in every parameter group.

        PyTorch copies each default into every group that lacks it. If all defaults were returned, the first optimizer's
        options would leak into the groups of the other optimizers.
        """
        groups = self.param_groups
        return {key: value for key, value in self.members[0].defaults.items() if all(key in one for one in groups)}

    def storable_groups(self) -> list[Any]:
        return [_StorableGroup(self, at, hidden) for at, hidden in enumerate(self._opaque)]

    @property
    def takes_closure(self) -> bool:
        """Whether the optimizer decides when and how often a step's closure runs."""
        return len(self.members) == 1 and _takes_closure(self.members[0])

    def step(self, *, skip: bool, closure: Callable[[], Callable[[], Any]] | None = None) -> None:
        """Run each optimizer's step. `closure` creates the closure for one optimizer."""
        self._stepping = True
        try:
            for one in self.members:
                internals.mark_stepped(one)
                if not skip:
                    one.step(**{"closure": closure()} if closure and _takes_closure(one) else {})
        finally:
            self._stepping = False

    def register_step_pre_hook(self, hook: Callable[..., None]) -> _Hooks:
        """Register a hook that runs only when the script calls `step()` directly on a wrapped optimizer."""

        def outside(*arguments: Any) -> None:
            if not self._stepping and not internals.in_distributed_checkpoint():
                hook(*arguments)

        return _Hooks(one.register_step_pre_hook(outside) for one in self.members)

    # --- the state that the servers store

    def capture(self, names: Mapping[int, str]) -> dict[str, Any]:
        """Return the state that the servers store. `names` maps the `id` of each parameter to its name.

        Raises:
            InvalidArgument: An optimizer has state that cannot be stored.
        """
        self._fixed.check(self.param_groups)
        states = []
        for one, initial in zip(self.members, self._attributes, strict=True):
            state, own = dict(type(one).state_dict(one)), _names_in(one, names)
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
        """Load the state that `capture` returned, and verify the result.

        Raises:
            FailedPrecondition: The state belongs to a different optimizer, or the optimizer did not load it exactly.
        """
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
            current = type(one).state_dict(one)
            load_exactly(one, state | {key: current[key] for key in ("param_groups",) if key in current})
        self.restore_groups(stored)
        # Compare on the CPU, because a tensor's digest depends on its device type.
        loaded = Snapshot({"optimizers": placed(self.capture(names)["optimizers"], None, "cpu")})
        if (found := difference(expected.header, loaded.header)) is not None:
            raise FailedPrecondition(
                f"load_state_dict() of {self.name} does not restore what state_dict() returned: {found}",
                "correct these methods, or keep all state in self.state and self.param_groups",
            )

    def restore_groups(self, stored: Mapping[str, Any]) -> None:
        """Restore the hyperparameters that changed during training. The others keep the values that the script set."""
        for group, values, changed in zip(self.param_groups, stored["param_groups"], stored["changed"], strict=True):
            group.update({key: placed(values[key], group.get(key), "cpu") for key in changed})


class _Hooks(list[Any]):
    def remove(self) -> None:  # type: ignore[override]
        for hook in self:
            hook.remove()


class _StorableGroup(MutableMapping[str, Any]):
    """A view of a parameter group that hides the parameters and any values that cannot be stored."""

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


def _takes_closure(optimizer: torch.optim.Optimizer) -> bool:
    parameters = inspect.signature(type(optimizer).step).parameters.values()
    return any(one.name == "closure" or one.kind is one.VAR_KEYWORD for one in parameters)


def _encoded(value: Any) -> bytes:
    return plain_data.dumps(value, "a hyperparameter", NO_LIMIT)


def _is_opaque(key: str, value: Any) -> bool:
    with contextlib.suppress(InvalidArgument):
        return key not in _PARAMETERS and not _encoded(value)
    return True


def _names_in(optimizer: torch.optim.Optimizer, names: Mapping[int, str]) -> dict[Any, str]:
    """Return a map from each parameter's index in the optimizer's state dict to its name."""
    parameters = (one for group in optimizer.param_groups for one in group["params"])
    return {index: names[id(one)] for index, one in enumerate(parameters) if id(one) in names}


def _own_vars(optimizer: torch.optim.Optimizer) -> list[tuple[str, Any]]:
    """Return the attributes that may hold state which `state_dict` omits.

    If the optimizer overrides `state_dict`, that method is trusted to be complete, and the result is empty.
    """
    if type(optimizer).state_dict is not torch.optim.Optimizer.state_dict:
        return []
    return [(name, value) for name, value in sorted(vars(optimizer).items()) if name not in _BASE_ATTRIBUTES]


def _parts(value: Any) -> list[Any]:
    """Return a flat list of all keys and items in nested containers."""
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [part for item in value for part in _parts(item)]
    return [value]


def _contents(value: Any) -> bytes | None:
    """Return bytes that change when an attribute changes, or None if the attribute is not plain data.

    Tensors are represented by their identity, so changes to their values are ignored.
    """
    with contextlib.suppress(InvalidArgument):
        return _encoded([id(one) if torch.is_tensor(one) else one for one in _parts(value)])
    return None


def _attributes(optimizer: torch.optim.Optimizer, initial: Mapping[str, bytes | None]) -> dict[str, Any]:
    """Return the optimizer's attributes that must be stored.

    An attribute is stored if it holds tensors, or if it is plain data that has changed since construction.

    Raises:
        InvalidArgument: An attribute holds state that cannot be restored.
    """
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
            # Reject a mapping whose keys are tensors or parameter ids, because those keys differ after a restart.
            if any(torch.is_tensor(key) or key in ids for key in value):
                raise InvalidArgument(
                    f"{type(optimizer).__name__}.{name} holds state that is missing from state_dict()",
                    "keep it in self.state",
                )
        # Skip an attribute whose only tensors are parameters. Restoring it would replace the references with copies.
        if tensors or not any(map(torch.is_tensor, items)):
            found[name] = value
    return found


def _set_attribute(optimizer: torch.optim.Optimizer, name: str, stored: Any) -> None:
    current = getattr(optimizer, name, None)
    value = placed(stored, current, optimizer.param_groups[0]["params"][0].device)
    # Keep the original type, because the value was stored as a plain dictionary.
    if isinstance(current, defaultdict | Counter) and isinstance(value, dict):
        current.clear()
        current.update(value)
    else:
        setattr(optimizer, name, value)


def load_exactly(optimizer: torch.optim.Optimizer, state: Mapping[str, Any]) -> None:
    """Load a state dict and keep the dtypes of its tensors. PyTorch would cast them to the parameters' dtypes."""
    groups, parameters = optimizer.param_groups, [one for group in optimizer.param_groups for one in group["params"]]
    type(optimizer).load_state_dict(optimizer, dict(state))
    if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = groups
    given = state.get("state")
    for key, own in given.items() if isinstance(given, Mapping) else ():
        if isinstance(key, int) and key < len(parameters) and parameters[key] in optimizer.state:
            optimizer.state[parameters[key]].update(_as_given(own, optimizer.state[parameters[key]]))


def _as_given(given: Any, loaded: Any) -> Any:
    """Return `given`, with each tensor moved to the device of the matching tensor in `loaded`.

    `loaded` itself is not usable, because PyTorch's `load_state_dict` changes dtypes and mangles strings.
    """
    devices = {path: one.device for path, one in leaves(loaded).items() if torch.is_tensor(one)}
    return mapped(given, lambda one, path: one.to(devices.get(path, one.device)) if torch.is_tensor(one) else one)


class OwnSettings(OptimizerSettings):
    """The model settings for optimizers that run on the workers. The servers only store the uploaded weights."""

    def _translate(self, optimizer: Any) -> None:
        return None

    @property
    def grouped(self) -> bool:
        return True

    @property
    def members(self) -> list[torch.optim.Optimizer]:
        return self.optimizer.members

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
