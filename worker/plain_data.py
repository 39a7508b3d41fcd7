"""Serializes the values of `gather` and tracked training state without using pickle.

The format is a 32-bit length, a JSON document of that length, and then the raw contents of all arrays. The first
element of each JSON list is a type tag, so the tuple (1, 2) is stored as ["tuple", 1, 2]. Decoding creates only the
types that this module lists, and never runs code from the data.
"""

from __future__ import annotations

import json
import struct
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker.device.arrays import check_plain, is_bfloat16
from paramserver.worker.device.caller import copy_to_gpu, copy_to_host, is_cupy

SUPPORTED = "None, numbers, strings, bytes, lists, tuples, sets, dictionaries, NumPy arrays and dense PyTorch tensors"
_LENGTH = struct.Struct("<I")
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_MAPPINGS: dict[str, Any] = {"counter": Counter, "ordered": OrderedDict, "dict": dict}
_SCALARS = (type(None), bool, int, float, str)
_DEPTH_MAX = 100


def dumps(value: Any, name: str, limit: int, *, devices: bool = False, cupy: bool = False) -> bytes:
    """Serialize a value.

    Args:
        name: The name of the value in error messages.
        limit: The maximum size in bytes.
        devices: Also store the device of each tensor that is not on the CPU. Accept CuPy arrays, and arrays of
            strings, times and bfloat16.
        cupy: Accept CuPy arrays, which are loaded as NumPy arrays.

    Raises:
        InvalidArgument: A part of the value has an unsupported type, or the result exceeds the limit.
    """
    writer = _Writer(name, limit, devices, cupy)
    text = json.dumps(writer.encoded(value, name, 0), separators=(",", ":")).encode()
    writer.reserve(_LENGTH.size + len(text))
    return b"".join((_LENGTH.pack(len(text)), text, *writer.blobs))


def loads(data: bytes, place: Callable[[str], str] | None = None) -> Any:
    """Return the value that `dumps` serialized. Raises InvalidArgument if the data is malformed.

    Args:
        place: Maps a tensor's stored device to the device to load it on. If None, all tensors stay on the CPU,
            and CuPy arrays are loaded as NumPy arrays.
    """
    try:
        end = _LENGTH.size + _LENGTH.unpack_from(data)[0]
        return _decoded(json.loads(data[_LENGTH.size : end]), memoryview(data)[end:], place)
    except (struct.error, ValueError, TypeError, KeyError, IndexError, RuntimeError) as error:
        raise InvalidArgument(
            f"a stored value cannot be read: {error!r}", "was it written by a newer client?"
        ) from None


def copy(value: Any) -> Any:
    """Return a deep copy of plain data, with tensors on the same devices."""
    return loads(dumps(value, "the value", sys.maxsize, devices=True), str)


class _Writer:
    def __init__(self, name: str, limit: int, devices: bool, cupy: bool) -> None:
        self._cupy = cupy
        self._devices = devices
        self._name = name
        self._limit = limit
        self._size = 0
        self.blobs: list[bytes] = []

    def reserve(self, size: int) -> list[int]:
        """Reserve space for the next blob, and return its offset and size. Raises InvalidArgument at the limit."""
        if self._size + size > self._limit:
            cause = f"{self._name} takes at least {self._size + size} bytes, and the limit is {self._limit}"
            raise InvalidArgument(cause, "keep large values elsewhere, such as in a buffer of the module")
        self._size += size
        return [self._size - size, size]

    def encoded(self, value: Any, path: str, depth: int) -> Any:
        if type(value) in _SCALARS:
            return value
        if depth > _DEPTH_MAX:
            raise InvalidArgument(f"{self._name} is nested more than {_DEPTH_MAX} levels deep, or contains itself")
        if isinstance(value, Mapping):
            tag = next((tag for tag, kind in _MAPPINGS.items() if isinstance(value, kind)), "dict")
            items = ((item, f"{path}[{key!r}]") for key in value for item in (key, value[key]))
            return [tag, *(self.encoded(item, where, depth + 1) for item, where in items)]
        if isinstance(value, deque):
            return ["deque", value.maxlen, self.encoded(list(value), path, depth + 1)]
        for tag, kind in _SEQUENCES.items():
            if isinstance(value, kind) and not hasattr(value, "_fields"):
                return [tag, *(self.encoded(item, f"{path}[{at}]", depth + 1) for at, item in enumerate(value))]
        return self._binary(value, path)

    def _binary(self, value: Any, path: str) -> list[Any]:
        torch = sys.modules.get("torch")
        if isinstance(value, bytes):
            place = self.reserve(len(value))
            self.blobs.append(value)
            return ["bytes", place]
        if torch is not None and isinstance(value, torch.Tensor) and value.layout is torch.strided:
            check_plain(path, value)
            place = self.reserve(value.numel() * value.element_size())
            # Copy instead of calling contiguous(). view() requires a stride of 1, and contiguous() does not correct the
            # stride of a tensor with a single element.
            flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu")
            flat.view(value.shape).copy_(value.detach())
            self.blobs.append(flat.view(torch.uint8).numpy().tobytes())
            device = [str(value.device)] if self._devices and value.device.type != "cpu" else []
            return ["tensor", place, str(value.dtype).removeprefix("torch."), list(value.shape), *device]
        if self._devices and is_cupy(value):
            return [*self._binary(copy_to_host(value, path), path), "cupy"]
        if self._cupy and is_cupy(value):
            value = copy_to_host(value, path)
        if hasattr(value, "__array__") and not is_cupy(value) and self._accepts((array := np.asarray(value)).dtype):
            place = self.reserve(array.nbytes)
            self.blobs.append(array.tobytes())
            dtype = "bfloat16" if is_bfloat16(array.dtype) else array.dtype.str
            return ["scalar" if isinstance(value, np.generic) else "array", place, dtype, list(array.shape)]
        if isinstance(value, np.ndarray):
            raise InvalidArgument(
                f"{path} is an array of {value.dtype}, which cannot be stored", "convert it to a list"
            )
        raise InvalidArgument(f"{path} is a {type(value).__name__}, which cannot be stored", f"use {SUPPORTED}")

    def _accepts(self, dtype: np.dtype[Any]) -> bool:
        return dtype.kind in "biufc" or (self._devices and (dtype.kind in "SUmM" or is_bfloat16(dtype)))


def _decoded(item: Any, blobs: memoryview, place: Callable[[str], str] | None) -> Any:
    if not isinstance(item, list):
        return item
    tag, *rest = item
    if tag in _SEQUENCES:
        return _SEQUENCES[tag](_decoded(one, blobs, place) for one in rest)
    if tag in _MAPPINGS:
        flat = [_decoded(one, blobs, place) for one in rest]
        return _MAPPINGS[tag](dict(zip(flat[::2], flat[1::2], strict=True)))
    if tag == "deque":
        return deque(_decoded(rest[1], blobs, place), rest[0])
    (start, size), *form = rest
    raw = bytearray(blobs[start : start + size])
    if tag == "bytes":
        return bytes(raw)
    dtype, shape, *device = form
    if tag == "tensor":
        import torch

        kind = vars(torch)[dtype]
        tensor = torch.frombuffer(raw, dtype=kind) if size else torch.empty(0, dtype=kind, device="cpu")
        return tensor.reshape(shape).to(place(*device) if device and place else "cpu")
    array = np.frombuffer(raw, np.dtype(dtype)).reshape(shape)
    if device and place:
        return copy_to_gpu(array)
    return array[()] if tag == "scalar" else array
