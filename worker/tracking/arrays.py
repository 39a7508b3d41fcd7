"""Recognizes and overwrites the arrays of NumPy, CuPy and PyTorch, without importing the latter two."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from paramserver.worker.device.caller import is_cupy, overwrite_cupy


def is_torch(value: Any, name: str) -> bool:
    """Return whether `value` is an instance of a class of PyTorch, such as "Tensor" or "nn.Module"."""
    if (kind := sys.modules.get("torch")) is None:
        return False
    for word in name.split("."):
        kind = getattr(kind, word)
    return isinstance(value, kind)  # type: ignore[arg-type]


def is_tensor(value: Any) -> bool:
    return is_torch(value, "Tensor")


def is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) or is_cupy(value) or is_tensor(value)


def fits(current: Any, stored: Any) -> bool:
    """Return whether `current` is an array with the shape and type of `stored`."""
    return is_array(current) and (current.shape, current.dtype) == (stored.shape, stored.dtype)


def overwrite(current: Any, stored: Any) -> None:
    """Copy `stored` into an array that `fits` it. A read-only array stays unchanged."""
    if is_cupy(current):
        overwrite_cupy(current, stored)
    elif isinstance(current, np.ndarray):
        if current.flags.writeable:
            current[...] = stored.get() if is_cupy(stored) else stored
    elif not (part := local_part(current)).equal(values := local_part(stored).to(part.device)):
        part.copy_(values)


def local_part(tensor: Any) -> Any:
    """Return a tensor's values, or this process's shard of a DTensor, without a copy and without a gradient."""
    tensor = tensor.detach()
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor
