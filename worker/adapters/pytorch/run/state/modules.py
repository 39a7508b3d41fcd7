"""Gets, checks and sets the state of a run's modules."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.pytorch.common.process_group import assembled, is_sharded, reshard, wrappers_around
from paramserver.worker.adapters.pytorch.run.state.attributes import Attributes
from paramserver.worker.adapters.pytorch.run.state.capture import blob_keys, check_layout
from paramserver.worker.adapters.pytorch.run.state.frozen import worth_storing
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs.manifest import StoredTensor
from paramserver.worker.tracking import State, Stateful, tensors_in

_UNSUPPORTED = {
    "FullyShardedDataParallel": "use FSDP2's fully_shard",
    "DeepSpeedEngine": "use DDP or FSDP2",
    "DistributedOptimizer": "it already stores every step, so use either it or Run",
    "DiLoCo": "it already stores every round, so use either it or Run",
    "ZeroRedundancyOptimizer": "shard the optimizer with FSDP2's fully_shard",
}
_WRAPPERS = ("DistributedDataParallel", "OptimizedModule", "ActivationWrapper")
_WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes under which the wrappers other than DDP keep their module."""


def check_kind(name: str, target: Any) -> None:
    for one in target.modules() if isinstance(target, torch.nn.Module) else [target]:
        if (kind := type(one).__name__) in _UNSUPPORTED:
            raise InvalidArgument(f"Run({name}=...) does not support {kind}", _UNSUPPORTED[kind])


class ModuleState(Stateful):
    """A module's state dict, without the large frozen parameters that still have the values that the script gave them.

    A parameter without gradients can still change, for example in a moving average. It is then stored like any other.
    """

    def __init__(self, label: str, module: torch.nn.Module, trained: Collection[Any], others: set[int]) -> None:
        """`trained` has the trained parameters of the run, and `others` the IDs of its objects.

        All ranks must call this together, because it gathers sharded frozen parameters one at a time.
        """
        self.module = self.target = module
        state = self.state_dict()
        for name, tensor in tensors_in(state).items():
            check_layout(name, tensor)
        self.parameters = self._parameters(state)
        frozen = {name: state[name] for name, one in self.parameters.items() if not one.requires_grad}
        self._initial = blob_keys(frozen)
        """The fingerprint of this rank's part of each frozen parameter."""
        self._small = worth_storing(frozen, trained)
        """The frozen parameters that are stored, although they have not changed."""
        large = {name: one for name, one in frozen.items() if name not in self._small or is_sharded(one)}
        self._portable = {name: self._portable_key(name, tensor) for name, tensor in large.items()}
        """Fingerprints that depend on neither the device nor the number of ranks."""
        self._ignored: set[int] | None = None
        layers = {self._plain(name): one for name, one in module.named_modules() if not _is_wrapper(one)}
        self.attributes = Attributes(label, layers, others)

    def _portable_key(self, name: str, tensor: torch.Tensor) -> str:
        if tensor.is_cpu and not is_sharded(tensor) and name in self._initial:
            return self._initial[name]
        return blob_keys({name: (assembled(tensor) if is_sharded(tensor) else tensor).cpu()})[name]

    @torch.no_grad()
    def state_dict(self) -> dict[str, Any]:
        """PyTorch's `get_model_state_dict` is not used, because it fails on keys that are not attributes."""
        reshard(self.module)
        items = self.module.state_dict().items()
        return {self._plain(name): one for name, one in items if not (torch.is_tensor(one) and one.is_meta)}

    def _parameters(self, state: Mapping[str, Any]) -> dict[str, torch.nn.Parameter]:
        """Return the parameters under their names in `state`, which lack the prefixes of wrappers."""
        found = {self._plain(name): one for name, one in self.module.named_parameters(remove_duplicate=False)}
        return {name: one for name, one in found.items() if name in state}

    def _plain(self, name: str) -> str:
        owner, words = self.module, []
        for word in filter(None, name.split(".")):
            if word not in _WRAPPED and not (word == "module" and isinstance(owner, DistributedDataParallel)):
                words.append(word)
            owner = getattr(owner, word, owner)
        return ".".join(words)

    def _metadata(self) -> dict[str, Any]:
        """Return the version of each layer, by the names that `load_state_dict` uses."""
        return dict(getattr(self.module.state_dict(), "_metadata", {}))

    def settings(self) -> dict[Any, Any]:
        return {f"{name}.requires_grad": one.requires_grad for name, one in self.parameters.items()}

    def _layers(self) -> list[torch.nn.Module]:
        return [one for one in self.module.modules() if not _is_wrapper(one)]

    def agree(self, group: WorkerGroup) -> None:
        """Store a frozen parameter on all ranks once it has changed on any. An empty shard never changes."""

        def unchanged() -> tuple[set[str], set[str]]:
            state = self.state_dict()
            now = blob_keys({name: state[name] for name in self._initial if name in state})
            return {name for name, key in now.items() if key == self._initial[name]}, self._small

        if self._portable or self._small:  # Unlike `_initial`, this is the same after a rank has called this alone.
            same, small = zip(*group.collect(unchanged), strict=True)
            everywhere, self._small = set.intersection(*same), set.union(*small)
            self._initial = {name: key for name, key in self._initial.items() if name in everywhere}

    def get(self) -> State:
        state = self.state_dict()
        omitted = {name: self._portable[name] for name in self._initial if name not in self._small}
        versions = {self._plain(name): one for name, one in self._metadata().items() if one != {"version": 1}}
        facts = {
            "omitted": omitted,
            "unchanged": [name for name in self._initial if name in self._small],
            "metadata": versions,
            "frozen": [name for name, one in self.parameters.items() if not one.requires_grad],
            "training": [one.training for one in self._layers()],
            **self.attributes.get(),
        }
        return State({name: value for name, value in state.items() if name not in omitted}, facts)

    def replicated(self, state: State) -> Mapping[str, torch.Tensor]:
        if self._ignored is None:  # DDP leaves the parameters that it ignores to each rank.
            wrappers = [one for one in self.module.modules() if isinstance(one, DistributedDataParallel)]
            wrappers = wrappers or (wrappers_around(self.parameters.values()) if self._names_ignored() else [])
            named = ((one, pair) for one in wrappers for pair in one.module.named_parameters())
            self._ignored = {id(value) for one, (name, value) in named if name in one.parameters_to_ignore}
        trained = (name for name, one in self.parameters.items() if one.requires_grad and id(one) not in self._ignored)
        return {name: state.values[name] for name in trained if name in state.values}

    def _names_ignored(self) -> bool:
        return any(hasattr(one, "_ddp_params_and_buffers_to_ignore") for one in self.module.modules())

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        return tensors_in(self.state_dict())

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        state, omitted = self.state_dict(), stored["facts"]["omitted"]
        for name in sorted(state.keys() ^ {*stored["state"], *omitted}):
            return f"only the {'script' if name in state else 'stored run'} has the tensor {name!r}"
        for name, parameter in self.parameters.items():
            if name in omitted:
                continue
            part = StoredTensor(*stored["tensors"][name])
            before, now = f"torch.{part.dtype} {part.shape}", f"{state[name].dtype} {tuple(parameter.shape)}"
            if before != now:
                return f"{name!r} is stored as {before}, but is now {now}"
        return None

    def other_frozen(self, stored: Mapping[str, Any]) -> str | None:
        """Return which frozen parameter that the version omits has other values now, or None."""
        for name, key in stored["facts"]["omitted"].items():
            if name in self._portable or not is_sharded(tensor := self.parameters[name]):
                if key != (self._portable.get(name) or self._portable_key(name, tensor.detach())):
                    return f"the frozen parameter {name!r} is too large to be stored, and has other values than before"
        return None

    @torch.no_grad()
    def _load(self, state: State) -> None:
        reshard(self.module)
        own, before = self.module.state_dict(), state.facts.get("metadata")
        keys = {self._plain(key): key for key in own}
        values: Any = OrderedDict((keys.get(name, name), one) for name, one in state.values.items())
        # bitsandbytes' 8-bit layers reject their scales after the first forward pass, and omitted weights need none.
        for key in [key for key in own if key in values and key.rpartition(".")[2] == "SCB"]:
            weight = f"{key.removesuffix('SCB')}weight"
            if (weight in own and weight not in values) or torch.equal(values[key].cpu(), own[key].cpu()):
                del values[key]
        now = self._metadata()
        values._metadata = now if before is None else {key: before.get(self._plain(key), {"version": 1}) for key in now}
        self.module.load_state_dict(values, strict=False)

    def set(self, state: State) -> None:
        if state.values:
            self._load(state)
        if small := self._small.intersection(state.facts.get("unchanged", ()), self._initial):
            self._initial |= blob_keys({name: self.parameters[name].detach() for name in small})
        self.attributes.load(state.facts)
        # The script may have changed these flags in an iteration that it does not repeat.
        frozen = set(state.facts["frozen"])
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name not in frozen)
        if len(layers := self._layers()) == len(state.facts["training"]):
            for layer, training in zip(layers, state.facts["training"], strict=True):
                layer.training = training


def _is_wrapper(module: torch.nn.Module) -> bool:
    return any(kind.__name__ in _WRAPPERS for kind in type(module).__mro__)
