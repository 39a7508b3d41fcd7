"""Walks nested dictionaries, lists and tuples. The path of a leaf, such as `state[0]['step']`, is stored with it."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import local_part

TENSOR = "paramserver.tensor"
"""The only key of the dictionary that replaces a tensor in stored state."""
IsLeaf = Callable[[Any, str], bool] | None


def extended(path: str, key: object) -> str:
    return key if not path and isinstance(key, str) else f"{path}[{key!r}]"


def mapped(value: Any, change: Callable[[Any, str], Any], path: str = "", is_leaf: IsLeaf = None) -> Any:
    """Copy nested state, replacing each leaf with `change(leaf, path)`. `is_leaf` can make a container a leaf."""
    if is_leaf is not None and is_leaf(value, path):
        return change(value, path)
    if isinstance(value, Mapping) and TENSOR not in value:
        items = {key: mapped(item, change, extended(path, key), is_leaf) for key, item in value.items()}
        kind = next((kind for kind in (Counter, OrderedDict) if isinstance(value, kind)), None)
        return items if kind is None else kind(items)
    if type(value) in (list, tuple):
        return type(value)(mapped(item, change, extended(path, at), is_leaf) for at, item in enumerate(value))
    return change(value, path)


def leaves(value: Any, is_leaf: IsLeaf = None) -> dict[str, Any]:
    """Return the leaves of nested state, keyed by their paths."""
    found: dict[str, Any] = {}
    mapped(value, lambda item, path: found.setdefault(path, item), is_leaf=is_leaf)
    return found


def replace_tensors(value: Any, change: Callable[[str, Any], Any]) -> Any:
    """Copy nested state, replacing each tensor or its placeholder with `change(path, tensor)`."""
    return mapped(value, lambda item, path: change(path, item) if isinstance(item, torch.Tensor | Mapping) else item)


def tensors_in(value: Any) -> dict[str, torch.Tensor]:
    return {path: item for path, item in leaves(value).items() if isinstance(item, torch.Tensor)}


def is_readable(tensor: torch.Tensor) -> bool:
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout is not torch.strided:
        return False
    special = tensor.is_nested or tensor.is_meta or tensor.is_quantized or tensor.is_complex()
    # FSDP2 frees the memory of its gathered parameters.
    return not (special or internals.is_transformed(tensor)) and tensor.numel() * tensor.untyped_storage().size() > 0


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """Copy about 1,000 values of this rank's part, or none if it is unreadable, without waiting for its device."""
    if not is_readable(part := local_part(tensor)):
        return torch.empty(0, device="cpu")
    return part.detach().flatten()[:: part.numel() // 1024 | 1].to(torch.float32, copy=True)
