"""Serializes the attribute values of a Flower strategy, and detects values whose types would change when restored."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from paramserver.worker import plain_data

_RECORD = "paramserver record"
_RECORDS = {kind.__name__: kind for kind in (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}
_FACTORIES = {
    kind.__name__: kind for kind in (bool, int, float, str, list, tuple, set, dict, deque, Counter, OrderedDict)
}


def dumps(value: Any, name: str) -> bytes:
    """Serialize a value like `plain_data.dumps`, with added support for Flower's records and `defaultdict`.

    Raises InvalidArgument if the value cannot be serialized.
    """
    return plain_data.dumps(_plain(value), name, sys.maxsize)


def loads(data: bytes) -> Any:
    return _typed(plain_data.loads(data))


def difference(value: Any, restored: Any, path: str, *, copied: bool = False) -> str:
    """Describe the first part of `value` that has a different type in `restored`. Return "" if all types match.

    Set `copied` if the value is restored with `load_state_dict`. That method copies into existing tensors, so the
    class, device and `requires_grad` of a tensor are then not compared.
    """
    before, after = _kind(value, copied=copied), _kind(restored, copied=copied)
    if before != after:
        return f"{path} is a {before[1]}, and a restart would restore a {after[1]}"
    if isinstance(value, set | frozenset):
        equal = {one: one for one in restored}
        parts = [(one, equal.get(one, one), f"an element of {path}") for one in value]
    elif isinstance(value, Mapping):
        parts = [(key, other, f"a key of {path}") for key, other in zip(value, restored, strict=True)]
        parts += [(value[key], other, f"{path}[{key!r}]") for key, other in zip(value, restored.values(), strict=True)]
    elif isinstance(value, list | tuple | deque):
        parts = [(one, other, f"{path}[{at}]") for at, (one, other) in enumerate(zip(value, restored, strict=True))]
    else:
        return ""
    return next(filter(None, (difference(*part, copied=copied) for part in parts)), "")


def _kind(value: Any, *, copied: bool) -> tuple[Any, str]:
    """Return the type information that a restart must preserve, and its description for an error message."""
    name, torch = type(value).__name__, sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        place = f" on {value.device}" + " that requires gradients" * value.requires_grad
        return None, "Tensor" if copied else name + place
    if isinstance(value, np.generic):  # Compare dtypes, because NumPy has several scalar classes for some of them.
        return value.dtype, value.dtype.name
    if isinstance(value, defaultdict):
        return (type(value), value.default_factory), f"{name} of {getattr(value.default_factory, '__name__', 'other')}"
    return type(value), name


def _plain(value: Any) -> Any:
    if isinstance(value, Array):
        return {_RECORD: "Array", "items": [value.dtype, tuple(value.shape), value.stype, value.data]}
    for name, kind in _RECORDS.items():
        if isinstance(value, kind):
            return {_RECORD: name, "items": _plain(dict(value))}
    if isinstance(value, defaultdict):
        for name, factory in _FACTORIES.items():
            if value.default_factory is factory:
                return {_RECORD: "defaultdict", "factory": name, "items": _plain(dict(value))}
    return _mapped(_plain, value)


def _typed(value: Any) -> Any:
    if not isinstance(value, dict) or _RECORD not in value:
        return _mapped(_typed, value)
    kind, items = value[_RECORD], value["items"]
    if kind == "defaultdict":
        return defaultdict(_FACTORIES[value["factory"]], _typed(items))
    return Array(*items) if kind == "Array" else _RECORDS[kind](_typed(items))


def _mapped(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, dict):
        copy = value.copy()
        for key in value:
            copy[key] = function(value[key])
        return copy
    if type(value) is deque:
        return deque(map(function, value), value.maxlen)
    return type(value)(map(function, value)) if type(value) in (list, tuple) else value
