"""Encodes and decodes export files, whose weights may be rounded, quantized or pruned (docs/formats.md).

A quantized or sparse tensor is stored as several arrays with suffixed names, such as `NAME:values` and `NAME:scale`.
Other programs therefore cannot mistake its integers for weights. `compress` reports each tensor's largest error, which
it measures on the values that `decompress` returns. A file whose digest does not match is rejected. This module does no
I/O.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any, TypeAlias

import numpy as np

from paramserver import errors
from paramserver.common.checksum import digest
from paramserver.errors import InvalidArgument, ProtocolError
from paramserver.model.spec import NonFinite
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.safetensors_format import BF16
from paramserver.worker.checkpoint.tables import TABLES
from paramserver.worker.device.arrays import widened
from paramserver.worker.publish.contents import (
    FLOATS,
    VALUES8,
    Array,
    Fingerprint,
    NamedTensors,
    checked,
    written,
)
from paramserver.worker.publish.exported_tables import arrays_of, readers_of, specs_of
from paramserver.worker.publish.weights import Weights

KEY = "paramserver export"
"""The entry of the safetensors metadata that describes the export."""
VERSION, WITH_TABLES = 1, 2
"""The formats. An export without tables keeps the first, so that earlier releases can read it."""
VALUES, SCALE, MASK = ":values", ":scale", ":mask"
INT8_MAX = 127

Stored: TypeAlias = dict[str, tuple[str, Array]]
"""Maps each tensor name to its safetensors type and its array. `contents.written` serializes such a mapping."""


@dataclass(frozen=True, slots=True)
class Compression:
    """The options of an export.

    Attributes:
        dtype: bf16, fp16 or int8. None keeps the types.
        prune: The fraction of matrix elements to set to zero.
        keep: Name patterns of tensors to leave unchanged.
        buffers: Names of buffers, which are left unchanged too. The servers store integer and Boolean buffers as
            float32, so their type does not identify them.
        tied: Groups of names that refer to the same tensor. If it is None, bit-identical tensors count as tied.
    """

    dtype: str | None = None
    prune: float = 0.0
    keep: Sequence[str] = ()
    buffers: Collection[str] = ()
    tied: Collection[Sequence[str]] | None = None


@dataclass(frozen=True, slots=True)
class TensorReport:
    name: str
    shape: tuple[int, ...]
    dtype: str
    pruned: int
    original_bytes: int
    stored_bytes: int
    largest_error: float
    tied_to: tuple[str, ...] = ()


def compress(weights: Weights, how: Compression) -> tuple[memoryview, list[TensorReport]]:
    """Return the bytes of the export file and a report for each tensor. Raises InvalidArgument or NonFinite."""
    source = _with_tables(weights)
    for pattern in how.keep:
        if not any(fnmatchcase(name, pattern) for name in source):
            raise InvalidArgument(f"--keep {pattern!r} matches no tensor", "quote the pattern, as in --keep '*embed*'")
    # Tied tensors must be compressed identically, because `load_state_dict` copies all of them into one parameter.
    groups: dict[str, tuple[str, ...]] = {name: (name,) for name in source} | _tied(source, how)
    chosen = dict.fromkeys(name for name in source if _is_compressed(source, name, groups[name], how))
    matrices = [name for name in chosen if len(source.tensors[name][1]) > 1 and groups[name][0] == name]
    zeroed = {one: mask for name, mask in _smallest(source, matrices, how.prune).items() for one in groups[name]}
    stored: Stored = {}
    shapes, reports = {}, []
    for name, (kind, shape, raw) in source.tensors.items():
        stored[name] = (kind, source.bits(name)[0])
        others = tuple(one for one in groups[name] if one != name)
        reports.append(TensorReport(name, shape, kind, 0, raw.size, raw.size, 0.0, others))
        if name not in chosen:
            continue
        values = source[name]
        pieces = _pieces(name, stored.pop(name)[0], values, zeroed.get(name), how.dtype)
        if name not in pieces:
            shapes[name] = shape
            if clash := next((name + one for one in (VALUES, SCALE, MASK) if name + one in source), None):
                cause = f"{name!r} cannot be compressed, because another tensor is named {clash!r}"
                raise InvalidArgument(cause, "exclude it with --keep")
        stored |= pieces
        kind, restored = _restored(name, shape, pieces)
        reports[-1] = replace(
            reports[-1],
            dtype=next(iter(pieces.values()))[0],
            pruned=int(np.count_nonzero(zeroed.get(name, 0))),
            stored_bytes=sum(array.nbytes for _, array in pieces.values()),
            largest_error=float(np.abs((widened(restored) if kind == BF16 else restored) - values).max()),
        )
    about = {"format": VERSION, "version": weights.version, "epoch": weights.epoch, "shapes": shapes}
    if weights._card:
        about["card"] = weights._card
    if weights.tables:
        about |= {"format": WITH_TABLES, "tables": specs_of(weights.tables)}
    text = json.dumps(about | {"digest": _digest(about, stored)}, separators=(",", ":"))
    return written(stored, metadata={"format": "pt", KEY: text}).raw.data, reports


def _with_tables(weights: Weights) -> NamedTensors:
    """Return the dense tensors and the arrays of the tables, whose rows are compressed like any other matrix."""
    dense = weights._contents
    if not (tables := arrays_of(weights.tables)):
        return dense
    if clash := next((name for name in tables if name in dense.tensors), None):
        raise InvalidArgument(f"tensor {clash!r} has the name of a table's array", "rename the table with a Change")
    return NamedTensors(written(_stored(dense) | tables).raw)


def _stored(file: NamedTensors) -> Stored:
    return {name: (kind, file.bits(name)[0]) for name, (kind, _, _) in file.tensors.items()}


def decompress(file: NamedTensors) -> Weights:
    """Return the weights and tables of an export file, with quantized tensors as float32. Raises ProtocolError."""
    stored = _stored(file)
    try:
        about = json.loads(file.metadata[KEY])
        if about["format"] not in (VERSION, WITH_TABLES):
            raise ProtocolError(f"export format {about['format']!r} is unknown", "upgrade paramserver to read it")
        expected = about.pop("digest")
        if expected != _digest(about, stored):
            raise ProtocolError("the contents do not match their digest")
        for name, shape in about["shapes"].items():
            pieces = {one: stored.pop(one) for one in (name + VALUES, name + SCALE, name + MASK) if one in stored}
            stored[name] = _restored(name, tuple(shape), pieces)
        contents = NamedTensors(written(stored).raw) if about["shapes"] else file
        tables, names = readers_of(about.get("tables", ()), contents)
        if names:
            contents = NamedTensors(written({name: one for name, one in stored.items() if name not in names}).raw)
        weights = Weights(contents, about["version"], about["epoch"], expected, tuple(contents))
        weights.tables, weights._card = tables, str(about.get("card", ""))
        return weights
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ProtocolError(f"invalid export description: {error!r}"[:300]) from None


def _tied(source: NamedTensors, how: Compression) -> dict[str, tuple[str, ...]]:
    """Map each name of a tied tensor to all of its names.

    Published weights do not record ties, so ties are detected by equal contents. Constant tensors, such as new biases,
    are ignored because they are often equal without being tied.
    """
    groups = how.tied
    if groups is None:
        equal: dict[Fingerprint, list[str]] = {}
        for name, fingerprint in source.fingerprints().items():
            if (bits := source.bits(name)[0]).size and bits.min() != bits.max():
                equal.setdefault(fingerprint, []).append(name)
        groups = list(equal.values())
    return {name: tuple(group) for group in groups for name in group}


def _is_compressed(source: NamedTensors, name: str, names: Sequence[str], how: Compression) -> bool:
    """Return whether to compress a tensor.

    Raises NonFinite for a NaN, or for an infinity in a tensor that would be compressed. Other tensors, such as
    attention masks, may contain infinities.
    """
    kind, _, raw = source.tensors[name]
    if kind not in FLOATS and kind not in VALUES8:
        return False
    values = source[name]
    _reject(name, np.isnan(values), "is NaN", "the model has diverged: export an earlier version")
    if (
        kind in VALUES8
        or not raw.size
        or not (how.dtype or how.prune)
        or name in how.buffers
        or any(fnmatchcase(one, pattern) for one in names for pattern in how.keep)
    ):
        return False
    _reject(name, np.isinf(values), "is infinite", "if that is intended, exclude the tensor with --keep")
    return True


def _reject(name: str, bad: Array, problem: str, hint: str) -> None:
    if bad.any():
        cause = f"tensor {name!r} element {int(np.argmax(bad))} {problem}"
        raise errors.NonFinite(cause, f"nothing was written; {hint}", tensor=name)


def _pieces(name: str, kind: str, values: Array, zeroed: Array | None, dtype: str | None) -> Stored:
    """Return the arrays that store one tensor, with its values first.

    Biases and other vectors are small and sensitive, so they are neither quantized nor pruned.
    """
    if zeroed is not None:
        values = values.copy()
        values.reshape(-1)[zeroed] = 0
    extra: Stored = {}
    is_table = name.startswith(TABLES)
    # A row of one value is smaller than its scale.
    if dtype == "int8" and values.ndim > 1 and not (is_table and values.shape[1] == 1):
        array, scale = _quantized(name, values, by_row=is_table)
        kind, extra = "I8", {name + SCALE: ("F32", scale)}
    else:
        dtype = dtype if dtype in ("bf16", "fp16") else "bf16" if kind == BF16 else None
        kind, array = checked({name: values}, dtype, NonFinite.ALLOW)[name]
        overflow = np.isinf(widened(array) if kind == BF16 else array)
        _reject(name, overflow, f"is too large for {dtype}", "choose another --dtype, or use --keep")
    if zeroed is not None:
        mask = np.packbits(present := array.reshape(-1) != 0)
        if mask.nbytes < (array.size - np.count_nonzero(present)) * array.itemsize:
            array, extra = array.reshape(-1)[present], extra | {name + MASK: ("U8", mask)}
    return {name + VALUES if extra else name: (kind, array)} | extra


def _smallest(source: NamedTensors, names: Sequence[str], fraction: float) -> dict[str, Array]:
    """Choose the elements to prune, and return a flat mask for each tensor.

    The elements with the smallest magnitudes are chosen across all these tensors together. A separate threshold per
    tensor would cost far more accuracy, mostly in the small first layer. Among equal magnitudes, earlier elements are
    chosen first, so that exports are reproducible.
    """
    ends = np.cumsum([0, *(math.prod(source.tensors[name][1]) for name in names)])
    if not (count := round(fraction * int(ends[-1]))):
        return {}
    sizes = np.concatenate([np.abs(source[name]).reshape(-1) for name in names])
    threshold = np.partition(sizes, count - 1)[count - 1]
    chosen = sizes < threshold
    chosen[np.flatnonzero(sizes == threshold)[: count - np.count_nonzero(chosen)]] = True
    return dict(zip(names, np.split(chosen, ends[1:-1]), strict=True))


def _quantized(name: str, values: Array, *, by_row: bool) -> tuple[Array, Array]:
    """Quantize symmetrically to int8 with one scale per channel. Return the integers and a broadcastable scale.

    PyTorch has output channels on the first axis, and JAX and Keras on the last. Both axes are tried, and the one with
    the lower cost is used. The cost of an axis is its mean squared scale, which is proportional to the squared error.

    The scales also take space in the file. If they add b bits per tensor element, the cost is multiplied by 4**b.

    The rows of a table need `by_row`. A lookup reads only a few, so one large row must not round the others to zero.
    """
    sizes, axes = np.abs(values), tuple(range(values.ndim))
    choices = [sizes.max(axis=others, keepdims=True).astype(np.float64) for others in (axes[1:], axes[:-1])]
    if by_row:
        del choices[1]
    with np.errstate(over="ignore"):
        largest = min(choices, key=lambda one: float(np.mean(one**2)) * 4 ** (32 * one.size / values.size))
        scale = (largest / INT8_MAX).astype(FLOAT)
        _reject(name, np.isinf(scale * FLOAT.type(INT8_MAX)), "of the scales is too large", "use --keep")
    steps = np.rint(values / np.where(scale > 0, scale, FLOAT.type(1)))
    return np.clip(steps, -INT8_MAX, INT8_MAX).astype(np.int8), scale


def _restored(name: str, shape: tuple[int, ...], pieces: Stored) -> tuple[str, Array]:
    if name in pieces:
        return pieces[name]
    kind, array = pieces[name + VALUES]
    if name + MASK in pieces:
        present = np.unpackbits(pieces[name + MASK][1])[: math.prod(shape)].view(bool)
        array, values = np.zeros(present.size, array.dtype), array
        array[present] = values
    array = array.reshape(shape)
    return ("F32", array * pieces[name + SCALE][1].astype(FLOAT)) if name + SCALE in pieces else (kind, array)


def _digest(about: Mapping[str, Any], stored: Stored) -> str:
    names = sorted(stored)
    layout = [[name, stored[name][0], stored[name][1].shape] for name in names]
    arrays = (np.ascontiguousarray(stored[name][1]).reshape(-1).view(np.uint8).data for name in names)
    return digest([json.dumps([about, layout], sort_keys=True).encode(), *arrays]).hex()
