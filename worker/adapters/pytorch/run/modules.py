"""Gets, checks and sets the state of a run's modules and optimizers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import (
    assembled,
    check_supported,
    is_sharded,
    local_part,
    reshard,
)
from paramserver.worker.adapters.pytorch.run.capture import blob_keys
from paramserver.worker.adapters.pytorch.run.objects import RunObject, State, tensors_in
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.errors import InvalidArgument
from paramserver.worker.publish.runs.manifest import StoredTensor

_UNSUPPORTED = {
    "FullyShardedDataParallel": "use FSDP2's fully_shard",
    "DeepSpeedEngine": "use DDP or FSDP2",
    "DistributedOptimizer": "it already stores every step, so use either it or Run",
    "DiLoCo": "it already stores every round, so use either it or Run",
    "ZeroRedundancyOptimizer": "shard the optimizer with FSDP2's fully_shard",
}
_WRAPPERS = ("DistributedDataParallel", "OptimizedModule", "CheckpointWrapper")


def check_kind(name: str, target: Any) -> None:
    for one in target.modules() if isinstance(target, torch.nn.Module) else [target]:
        if (kind := type(one).__name__) in _UNSUPPORTED:
            raise InvalidArgument(f"Run({name}=...) does not support {kind}", _UNSUPPORTED[kind])


class ModuleState(RunObject):
    """A module's state dict, without the frozen parameters that still have the values that the script gave them.

    A parameter without gradients can still change, for example in a moving average. It is then stored like any other.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        """All ranks must call this together, because it gathers sharded frozen parameters one at a time."""
        self.module = module
        state = self._state_dict()
        for name, tensor in tensors_in(state).items():
            check_supported(name, tensor)
        self.parameters = self._parameters(state)
        frozen = {name: state[name] for name, one in self.parameters.items() if not one.requires_grad}
        self._initial = blob_keys(frozen)
        """The fingerprint of this rank's part of each frozen parameter."""
        self._portable = {name: self._portable_key(name, tensor) for name, tensor in frozen.items()}
        """Fingerprints that depend on neither the device nor the number of ranks."""

    def _portable_key(self, name: str, tensor: torch.Tensor) -> str:
        if tensor.is_cpu and not is_sharded(tensor):
            return self._initial[name]
        return blob_keys({name: (assembled(tensor) if is_sharded(tensor) else tensor).cpu()})[name]

    def _state_dict(self) -> dict[str, Any]:
        from torch.distributed.checkpoint.state_dict import get_model_state_dict  # This import is slow.

        reshard(self.module)
        return get_model_state_dict(self.module) if self.module.state_dict() else {}

    def _parameters(self, state: Mapping[str, Any]) -> dict[str, torch.nn.Parameter]:
        """Return the parameters under their names in `state`, which lack the prefixes of wrappers."""
        found = {}
        for name, parameter in self.module.named_parameters(remove_duplicate=False):
            owner, words = self.module, []
            for word in name.split("."):
                if not _is_wrapper(owner):
                    words.append(word)
                owner = getattr(owner, word)
            found[".".join(words)] = parameter
        return {name: one for name, one in found.items() if name in state}

    def _layers(self) -> list[torch.nn.Module]:
        return [one for one in self.module.modules() if not _is_wrapper(one)]

    def agree(self, group: WorkerGroup) -> None:
        """Store a frozen parameter on all ranks once it has changed on any. An empty shard never changes."""

        def unchanged() -> set[str]:
            state = self._state_dict()
            now = blob_keys({name: state[name] for name in self._initial if name in state})
            return {name for name, key in now.items() if key == self._initial[name]}

        if self._initial:
            everywhere = set.intersection(*group.collect(unchanged))
            self._initial = {name: key for name, key in self._initial.items() if name in everywhere}

    def get(self) -> State:
        state, omitted = self._state_dict(), {name: self._portable[name] for name in self._initial}
        facts = {
            "omitted": omitted,
            "frozen": [name for name, one in self.parameters.items() if not one.requires_grad],
            "training": [one.training for one in self._layers()],
        }
        return State({name: value for name, value in state.items() if name not in omitted}, facts)

    def replicated(self, state: State) -> Mapping[str, torch.Tensor]:
        trained = (name for name, one in self.parameters.items() if one.requires_grad)
        return {name: state.values[name] for name in trained if name in state.values}

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        return tensors_in(self._state_dict())

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        state, omitted = self._state_dict(), stored["facts"]["omitted"]
        for name in sorted(state.keys() ^ {*stored["state"], *omitted}):
            return f"only the {'script' if name in state else 'stored run'} has the tensor {name!r}"
        for name, parameter in self.parameters.items():
            if name in omitted:
                if omitted[name] != self._portable.get(name):
                    return (
                        f"the frozen parameter {name!r} is not stored, so the script must freeze it and give it the "
                        "same values at every start, by loading them or by setting a seed"
                    )
                continue
            part = StoredTensor(*stored["tensors"][name])
            before, now = f"torch.{part.dtype} {part.shape}", f"{state[name].dtype} {tuple(parameter.shape)}"
            if before != now:
                return f"{name!r} is stored as {before}, but is now {now}"
        return None

    def set(self, state: State) -> None:
        from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict

        if state.values:
            set_model_state_dict(self.module, dict(state.values), options=StateDictOptions(strict=False))
        # The script may have changed these flags in an iteration that it does not repeat.
        frozen = set(state.facts["frozen"])
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name not in frozen)
        if len(layers := self._layers()) == len(state.facts["training"]):
            for layer, training in zip(layers, state.facts["training"], strict=True):
                layer.training = training


def _is_wrapper(module: torch.nn.Module) -> bool:
    return any(kind.__name__ in _WRAPPERS for kind in type(module).__mro__)


class OptimizerState(RunObject):
    """An optimizer's own state dict. PyTorch's `get_optimizer_state_dict` is not used, because it can take a step."""

    def __init__(self, name: str, optimizer: torch.optim.Optimizer, known: Mapping[str, torch.Tensor]) -> None:
        """`known` has all parameters of the run, by name."""
        self.optimizer, self._known = optimizer, known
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

    def changed_setting(self, stored: Mapping[str, Any]) -> str | None:
        """Return an argument of the constructor that has changed, and that restoring would silently undo."""
        for key, before in stored["facts"].get("settings", {}).items():
            if self._settings.get(key, before) != before:
                return f"it was created with {key}={before}, but now has {key}={self._settings[key]}"
        return None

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
        owners = {f"state[{index}": self._known[name] for index, name in enumerate(names)}
        return {path: owners[key] for path in stored["tensors"] if (key := path.partition("]")[0]) in owners}

    def set(self, state: State) -> None:
        # The script may have added groups in an iteration that it does not repeat.
        for names in state.facts["groups"][len(self.optimizer.param_groups) :]:
            self.optimizer.add_param_group({"params": [self._known[name] for name in names]})
        self.optimizer.load_state_dict(state.values)
        # `load_state_dict` casts the state to the parameter's type, which would round float32 master weights.
        for index, parameter in enumerate(self._parameters()):
            for key, value in state.values.get("state", {}).get(index, {}).items():
                loaded = self.optimizer.state[parameter].get(key)
                if torch.is_tensor(value) and torch.is_tensor(loaded) and loaded.dtype != value.dtype:
                    self.optimizer.state[parameter][key] = value.to(local_part(loaded).device)
