"""Reads a batch of sparse features from a `KeyedJaggedTensor` or from plain tensors, and validates it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.numerics.tables.keys import Keys


class Feature(NamedTuple):
    """The keys of all samples, the number of keys of each sample, and optionally one weight per key."""

    keys: Keys
    lengths: Keys
    weights: torch.Tensor | None


def read_features(batch: Any, names: Collection[str]) -> dict[str, Feature]:
    """Return at least the named features. Raises InvalidArgument if one is missing or malformed."""
    plain = isinstance(batch, Mapping)
    if not plain and not hasattr(batch, "variable_stride_per_key"):
        raise InvalidArgument(f"features: received {type(batch).__name__}", "pass a KeyedJaggedTensor or a dict")
    if missing := sorted(set(names) - set(batch.keys())):
        hint = f"it has {listed(map(repr, batch.keys()), ', ')}; if a feature has no keys, pass lengths of zero"
        raise InvalidArgument(f"the batch has no feature {listed(map(repr, missing), ', ')}", hint)
    return {name: _plain(f"feature {name!r}", batch[name]) for name in names} if plain else _jagged(batch)


def unpadded(feature: Feature, padding: int | None) -> Feature:
    """Return the bags without the padding key."""
    if padding is None:
        return feature
    kept, samples = feature.keys.ravel() != padding, np.arange(len(feature.lengths)).repeat(feature.lengths)
    weights = None if feature.weights is None else feature.weights[torch.from_numpy(kept)]
    return Feature(feature.keys.ravel()[kept], np.bincount(samples[kept], minlength=len(feature.lengths)), weights)


def _plain(what: str, given: Any) -> Feature:
    if isinstance(given, tuple | list) and len(given) in (2, 3):
        return _checked(what, *given)
    keys = integers(f"keys of {what}", given)
    if not keys.ndim:
        raise InvalidArgument(f"{what} is a scalar", "pass a tensor whose first dimension is the batch")
    return Feature(keys, np.full(len(keys), keys[:1].size), None)


def _jagged(batch: Any) -> dict[str, Feature]:
    what, names = "the KeyedJaggedTensor", batch.keys()
    if batch.variable_stride_per_key() or batch.inverse_indices_or_none() is not None:
        raise InvalidArgument(f"{what} has a batch size per feature, which is not supported", "use one batch size")
    keys, lengths, weights = _checked(what, batch.values(), batch.lengths(), batch.weights_or_none())
    if len(lengths) % len(names):
        cause = f"{what} has {len(lengths)} lengths for {len(names)} features"
        raise InvalidArgument(cause, "pass one length per feature and sample")
    lengths = lengths.reshape(len(names), len(lengths) // len(names))
    counts = lengths.sum(axis=1)
    split = [None] * len(names) if weights is None else weights.split(counts.tolist())
    parts = [keys[start:stop] for start, stop in pairwise([0, *counts.cumsum().tolist()])]
    return dict(zip(names, map(Feature, parts, lengths, split, strict=False), strict=True))


def _checked(what: str, keys: Any, lengths: Any, weights: Any = None) -> Feature:
    keys, lengths = integers(f"keys of {what}", keys).ravel(), integers(f"lengths of {what}", lengths).ravel()
    if lengths.min(initial=0) < 0:
        raise InvalidArgument(f"{what} has the negative length {lengths.min()}", "pass each sample's number of keys")
    if lengths.sum() != len(keys):
        cause = f"{what} has {len(keys)} keys, but its lengths add up to {lengths.sum()}"
        raise InvalidArgument(cause, "pass each sample's number of keys")
    if weights is not None and (not torch.is_tensor(weights) or weights.numel() != len(keys)):
        raise InvalidArgument(f"{what} has {len(keys)} keys, but not as many weights", "pass one weight per key")
    return Feature(keys, lengths, None if weights is None else weights.reshape(-1))


def integers(what: str, given: Any) -> Keys:
    """Return an integer tensor as an int64 array in host memory. Raises InvalidArgument for anything else."""
    if not torch.is_tensor(given) or given.dtype not in (torch.int32, torch.int64) or given.is_nested:
        received = given.dtype if torch.is_tensor(given) and not given.is_nested else type(given).__name__
        raise InvalidArgument(f"{what}: expected a plain tensor of int64 or int32, received {received}")
    return np.asarray(given.cpu().numpy(), np.int64)
