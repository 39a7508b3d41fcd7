"""Builds and parses the header of a safetensors file, for checkpoints, published versions and exports.

A file consists of the header's length (8 bytes, little-endian), the header (JSON, padded with spaces to a multiple of
8 bytes), and the bytes of the tensors. The safetensors library handles only complete arrays in memory, and its output
may change between releases. Published versions are identified by a digest of their bytes, so the output of
`build_header` must never change. This module does no I/O.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

METADATA = "__metadata__"
LENGTH_BYTES = 8
HEADER_BYTES_MAX = 100_000_000
"""The limit of the safetensors library."""
PARSE_ERRORS = (AttributeError, KeyError, RecursionError, TypeError, ValueError)
"""The exceptions that `parse_header` raises for a malformed header."""

BF16, F8_E4M3, F8_E5M2 = "BF16", "F8_E4M3", "F8_E5M2"
TYPES: dict[str, np.dtype[Any]] = {
    "F64": np.dtype("<f8"),
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f2"),
    BF16: np.dtype("<u2"),
    "I64": np.dtype("<i8"),
    "I32": np.dtype("<i4"),
    "I16": np.dtype("<i2"),
    "I8": np.dtype("i1"),
    "U64": np.dtype("<u8"),
    "U32": np.dtype("<u4"),
    "U16": np.dtype("<u2"),
    "U8": np.dtype("u1"),
    "BOOL": np.dtype("?"),
    F8_E4M3: np.dtype("u1"),
    F8_E5M2: np.dtype("u1"),
}
"""The NumPy type for each safetensors type. NumPy lacks bfloat16 and float8, so unsigned integers hold their bits."""
TYPE_NAMES = {dtype: name for name, dtype in TYPES.items() if name not in (BF16, F8_E4M3, F8_E5M2)}


class TensorLocation(NamedTuple):
    """A tensor's safetensors type, its shape, and its byte range counted from the start of the file."""

    kind: str
    shape: tuple[int, ...]
    start: int
    stop: int


class Header(NamedTuple):
    """A parsed header. `size` is the offset at which the tensors begin."""

    size: int
    tensors: dict[str, TensorLocation]
    metadata: dict[str, str]


def build_header(tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: Mapping[str, str] | None) -> bytes:
    """Return the bytes that precede the tensors, including the length.

    `tensors` gives the name, type and shape of each tensor in file order. Put the widest types first, so that every
    tensor is aligned. If `metadata` is None, the header has no metadata entry."""
    entries: dict[str, Any] = {} if metadata is None else {METADATA: dict(metadata)}
    end = 0
    for name, kind, shape in tensors:
        offsets = [end, end := end + math.prod(shape) * TYPES[kind].itemsize]
        entries[name] = {"dtype": kind, "shape": shape, "data_offsets": offsets}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % LENGTH_BYTES)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def parse_header(read: Callable[[int, int], bytes], file_size: int) -> Header:
    """Parse the header of a file whose bytes `read(offset, count)` returns. Raises one of `PARSE_ERRORS`.

    A tensor may have a type that is not in `TYPES`. The caller must check that the tensors end within the file."""
    length = int.from_bytes(read(0, LENGTH_BYTES), "little")
    size = LENGTH_BYTES + length
    if length > HEADER_BYTES_MAX or size > file_size:
        raise ValueError("the header is longer than the data")
    entries = json.loads(read(LENGTH_BYTES, length))
    metadata = dict(entries.pop(METADATA, None) or {})
    return Header(size, {name: _location(name, entry, size) for name, entry in entries.items()}, metadata)


def _location(name: str, entry: Mapping[str, Any], header_size: int) -> TensorLocation:
    kind, shape, (start, stop) = entry["dtype"], tuple(entry["shape"]), entry["data_offsets"]
    if not isinstance(kind, str):
        raise ValueError(f"the type of tensor {name!r} is not a string")
    if any(type(number) is not int or number < 0 for number in (*shape, start, stop)):
        raise ValueError(f"a shape or an offset is invalid in tensor {name!r}")
    if kind in TYPES and math.prod(shape) * TYPES[kind].itemsize != stop - start:
        raise ValueError(f"the offsets of tensor {name!r} do not match its shape")
    return TensorLocation(kind, shape, header_size + start, header_size + stop)
