"""Converts between the servers' optimizer state and the per-parameter state of `torch.optim`."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.errors import InvalidArgument
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.worker.adapters.pytorch.common.process_group import is_sharded
from paramserver.worker.checkpoint.contents import Checkpoint, with_updates

KEYS = {
    "first_moment": "exp_avg",
    "second_moment": "exp_avg_sq",
    "velocity": "momentum_buffer",
    "square_sum": "sum",
    "square_average": "square_avg",
}
"""PyTorch's name for each slot (array of optimizer state) of the servers."""


def keys_of(spec: ModelSpec, group: Mapping[str, Any]) -> dict[str, int]:
    """Map the names of the tensors that PyTorch keeps for this group's parameters to the servers' slot numbers."""
    slots = enumerate(spec.optimizer.slots)
    return {KEYS[slot]: at for at, slot in slots if slot in KEYS and (slot != "velocity" or group.get("momentum"))}


def updates_in(entry: Mapping[str, Any]) -> int:
    return int(entry.get("step", 0))


def was_used(state: Any) -> bool:
    """Return whether this is local state from earlier steps. Adagrad has state before its first step."""
    found = state.values() if isinstance(state, dict | ChainMap) else ()
    signs = (one.get("step", one.get("momentum_buffer", 1)) for one in found if isinstance(one, Mapping) and one)
    return any(sign is not None and (is_sharded(sign) or torch.as_tensor(sign).any()) for sign in signs)


def entries(
    spec: ModelSpec, checkpoint: Checkpoint | None, groups: list[dict[str, Any]], trains: Callable[[str], bool]
) -> Iterator[tuple[str, dict[str, torch.Tensor]]]:
    """Yield the name and the state of each parameter that is or was trained. None stands for a new model."""
    layout = Layout(spec)
    for at, tensor in enumerate(spec.tensors):
        if tensor.buffer or not (keys := keys_of(spec, groups[tensor.group])):
            continue
        place, updates = layout.tensor_slice(at), 0.0 if checkpoint is None else float(checkpoint.step)
        if checkpoint is not None and spec.param_groups:
            block = layout.blocks_of(place)[0]
            updates = float(checkpoint.scalars[block, 1 + layout.tensors_in(block).index(at)])
        if updates or trains(tensor.name):
            entry = {} if spec.optimizer.kind == "momentum" else {"step": torch.tensor(updates)}
            for key, slot in keys.items():
                values = (
                    torch.zeros(tensor.shape) if checkpoint is None else torch.tensor(checkpoint.slots[slot][place])
                )
                entry[key] = values.view(tensor.shape)
            if "sum" in entry:  # The servers store Adagrad's sum without its initial value.
                entry["sum"] += _initial_sum(spec, tensor.group)
            yield tensor.name, entry


def fill(checkpoint: Checkpoint, state: Mapping[str, Mapping[str, Any]]) -> Checkpoint:
    """Write each named parameter's state into a new checkpoint. Raises InvalidArgument if it does not fit."""
    spec, layout = checkpoint.spec, Layout(checkpoint.spec)
    updates = [0.0] * len(spec.tensors)
    for at, tensor in enumerate(spec.tensors):
        if not (entry := state.get(tensor.name)):
            continue
        place = layout.tensor_slice(at)
        for key, slot in keys_of(spec, {"momentum": entry.get("momentum_buffer") is not None}).items():
            if getattr(entry.get(key), "shape", None) != tensor.shape:
                raise InvalidArgument(
                    f"the optimizer state of {tensor.name!r} has no {key} of shape {tensor.shape}",
                    "load a checkpoint of the same optimizer, with the parameters in the same order",
                )
            torch.from_numpy(checkpoint.slots[slot][place]).copy_(entry[key].reshape(-1))
            if key == "sum":
                torch.from_numpy(checkpoint.slots[slot][place]).sub_(_initial_sum(spec, tensor.group)).clamp_(min=0)
        updates[at] = updates_in(entry)
    return with_updates(checkpoint, updates)


def _initial_sum(spec: ModelSpec, group: int) -> float:
    return spec.groups[group].numbers()["initial_accumulator_value"]
