"""Computes the facts that identify a PyTorch run: its hyperparameters, and digests of its weights and data.

`RunIdentity` compares these facts with the stored ones. This distinguishes a restart from a different experiment that
reuses the model's name.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import numpy as np
import torch

from paramserver.common.checksum import digest

_TENSORS = 8
_ITEMS = 32
_ELEMENTS = 256
_DEPTH = 8
_PARTS_MAX = 20_000
_HYPERPARAMETERS = ("lr", "weight_decay", "momentum", "betas", "eps", "alpha", "nesterov", "lr_decay")


def hyperparameters(groups: Sequence[Mapping[str, Any]]) -> dict[str, object]:
    """Return the hyperparameters of each parameter group. If a scheduler is attached, use the initial learning rate."""
    facts: dict[str, object] = {}
    for index, group in enumerate(groups):
        values = {**group, "lr": group.get("initial_lr", group.get("lr"))}
        for key in _HYPERPARAMETERS:
            with contextlib.suppress(KeyError, TypeError, ValueError):  # Not every optimizer has every key.
                value = values[key]
                numbers = tuple(map(float, value)) if isinstance(value, tuple | list) else float(value)
                facts[f"{key} of parameter group {index}"] = numbers
    return facts


def plain_settings(settings: Mapping[str, Any]) -> dict[str, object]:
    """Return the settings whose values have the same text form in every process."""

    def is_plain(value: Any) -> bool:
        if isinstance(value, list | tuple):
            return all(map(is_plain, value))
        return value is None or isinstance(value, int | float | str)

    return {str(key): value for key, value in settings.items() if is_plain(value)}


def weights_digest(parameters: Iterable[torch.Tensor]) -> bytes:
    """Return a digest of a sample of the parameters that require a gradient."""
    trained = [one for one in parameters if one.requires_grad]
    return digest([_sample(trained[index]) for index in _spread(len(trained), _TENSORS)])


def data_digest(*sources: Any) -> bytes:
    """Return a digest of a sample of the contents of these data sets or data loaders.

    This function reads lengths and attributes, but never calls the user's `__getitem__`. That method may be random or
    slow, or it may open files that the loader's worker processes must not share.
    """
    return digest([part for _, part in zip(range(_PARTS_MAX), _parts(sources, _DEPTH), strict=False)])


def _parts(value: Any, depth: int) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor | np.ndarray):
        yield _sample(value)
    elif isinstance(value, int | float | str | PurePath | range | np.generic):
        yield str(value).encode(errors="replace")
    elif depth:
        for child in _children(value):
            yield from _parts(child, depth - 1)


def _children(value: Any) -> list[Any]:
    if isinstance(value, list | tuple):
        return [len(value), *(value[index] for index in _spread(len(value), _ITEMS))]
    if isinstance(value, Mapping):
        return _children(list(value.values()))
    if isinstance(value, torch.utils.data.DataLoader):
        sampler = getattr(value.batch_sampler, "sampler", value.sampler)
        # Unwrap the sampler if Lightning has wrapped it.
        sampler = getattr(getattr(sampler, "dataset", None), "_sampler", sampler)
        return [value.dataset, getattr(sampler, "indices", None)]
    if _is_instance(value, "datasets", "Dataset"):
        rows = value.with_format(None)
        return [len(rows), *(rows[index] for index in _spread(len(rows), _ITEMS))]
    if _is_instance(value, "pandas", "DataFrame") or _is_instance(value, "pandas", "Series"):
        return [len(value), value.iloc[_spread(len(value), _ITEMS)].to_numpy().tolist()]
    if isinstance(value, torch.utils.data.Dataset) or (hasattr(value, "__getitem__") and hasattr(value, "__len__")):
        # Skip numbers and private attributes. They are often counters or caches, which change during training.
        attributes = getattr(value, "__dict__", {})
        kept = [one for key, one in attributes.items() if not _is_volatile(key, one)]
        return [len(value) if hasattr(value, "__len__") and not _is_stream(value) else None, *kept]
    return []


def _is_volatile(attribute: str, value: Any) -> bool:
    return isinstance(value, int | float) or attribute.startswith("_") or "cache" in attribute


def _is_stream(value: Any) -> bool:
    return isinstance(value, torch.utils.data.IterableDataset)


def _is_instance(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _spread(length: int, count: int) -> list[int]:
    """Return at most `count` evenly spaced indices from 0 to `length - 1`."""
    return np.linspace(0, length - 1, min(length, count)).astype(np.int64).tolist()


def _sample(array: torch.Tensor | np.ndarray) -> bytes:
    shape = tuple(array.shape)
    if isinstance(array, torch.Tensor):
        if array.layout is not torch.strided or array.is_meta or array.is_nested or array.is_quantized:
            return repr(shape).encode()
        values = array.detach().take(torch.tensor(_spread(array.numel(), _ELEMENTS), dtype=torch.long).to(array.device))
        return repr((shape, values.cpu().tolist())).encode()
    if array.dtype == object:
        return digest(list(_parts(array.flat[_spread(array.size, _ITEMS)].tolist(), 2)))
    return repr(shape).encode() + array.flat[_spread(array.size, _ELEMENTS)].tobytes()
