"""Walks nested dictionaries, lists and tuples. The path of a leaf, such as `state[0]['step']`, is stored with it."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

from paramserver.worker.tracking.arrays import is_tensor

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

    def replaced(item: Any, path: str) -> Any:
        return change(path, item) if is_tensor(item) or isinstance(item, Mapping) else item

    return mapped(value, replaced)


def tensors_in(value: Any) -> dict[str, Any]:
    return {path: item for path, item in leaves(value).items() if is_tensor(item)}
