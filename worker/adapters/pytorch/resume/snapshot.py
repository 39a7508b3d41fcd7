"""Serializes nested state that contains tensors, and describes how two such states differ.

Each rank uploads only a part of the serialized state. The format therefore lets a rank produce any byte range without
serializing the rest:

1. The length of the header, as a little-endian u64.
2. The header, which is the state encoded by `plain_data.py`. Each tensor is replaced with its dtype, shape, strides,
   digest and offset.
3. The contents of all tensors, starting at the next multiple of 4,096 bytes.

The header contains a digest of every tensor, so two states are equal if their headers are equal.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from paramserver.common.checksum import digest
from paramserver.errors import InvalidArgument
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.fingerprint import fingerprint, fingerprints
from paramserver.worker.adapters.pytorch.common.staging import copy_to_host, to_host
from paramserver.worker.device.arrays import check_plain
from paramserver.worker.tracking import TENSOR, leaves, mapped

NO_LIMIT = 1 << 62
_LENGTH = struct.Struct("<Q")
_HEADER_ALIGNMENT = 4096
_TENSOR_ALIGNMENT = 64


def digests_of(tensors: Sequence[torch.Tensor]) -> list[str]:
    """Return a digest of each tensor's values, synchronizing once with each device.

    The digest depends on the device type. Scalars are always hashed on the CPU, because `load_state_dict` may move them
    to a different device.
    """
    named = {str(at): one for at, one in enumerate(tensors)}
    scalars = {at: one for at, one in named.items() if one.numel() == 1}
    found: dict[str, Any] = fingerprints({at: one for at, one in named.items() if one.numel() > 1})
    for at, one in to_host(scalars | {at: one for at, one in found.items() if torch.is_tensor(one)}).items():
        found[at] = fingerprint(one)
    return [found.get(at, b"").hex() for at in named]


def placed(value: Any, current: Any, default: torch.device | str) -> Any:
    """Copy nested state. Each tensor goes to the device of the matching tensor in `current`, or else to `default`."""
    devices = {path: one.device for path, one in leaves(current).items() if torch.is_tensor(one)}

    def copied(one: Any, path: str) -> Any:
        return one.to(devices.get(path, default), copy=True) if torch.is_tensor(one) else plain_data.copy(one)

    return mapped(value, copied)


def array_bytes(value: Any) -> int:
    """Return the total size in bytes of the tensors and arrays in nested state."""
    return sum(one.nbytes for one in leaves(value).values() if _is_dense(one) or isinstance(one, np.ndarray))


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided


class Snapshot:
    """The serialized form of a state. It only references the tensors, so call `copy_to` before they change."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        """Build the header. Raises InvalidArgument with the path of any item that cannot be stored."""
        self._tensors: list[torch.Tensor] = []
        self._offsets: list[int] = []
        self._end = 0
        self._entries: list[list[Any]] = []
        described = mapped(state, self._describe)
        for entry, found in zip(self._entries, digests_of(self._tensors), strict=True):
            entry[3] = found
        try:
            self.header = plain_data.dumps(described, "the shared state", NO_LIMIT)
        except InvalidArgument:
            # Encode each item separately, so that the error names the item that failed.
            mapped(described, lambda item, path: plain_data.dumps(item, path, NO_LIMIT))
            raise
        self.digest = digest([self.header]).hex()
        self._start = _aligned(_LENGTH.size + len(self.header), _HEADER_ALIGNMENT)
        self.size = self._start + self._end

    def _describe(self, item: Any, path: str) -> Any:
        if not _is_dense(item):
            return item
        check_plain(path, item)
        self._tensors.append(item.detach())
        self._offsets.append(offset := self._end)
        self._end = _aligned(offset + item.nbytes, _TENSOR_ALIGNMENT)
        # Keep the strides, because the memory layout determines the order in which a norm sums the elements.
        strides = None if item.is_contiguous() else list(torch.empty_like(item, device="meta").stride())
        kind = str(item.dtype).removeprefix("torch.")
        self._entries.append([kind, list(item.shape), strides, None, offset])
        return {TENSOR: self._entries[-1]}

    def copy_to(self, out: npt.NDArray[np.uint8], places: Iterable[slice]) -> None:
        """Write the byte ranges `places` of the snapshot to the same ranges of `out`. Padding is not written."""
        head = np.frombuffer(_LENGTH.pack(len(self.header)) + self.header, np.uint8)
        target, flat = torch.from_numpy(out)[self._start :], _Flattened(self._tensors)
        pairs = []
        for place in places:
            part = head[place]
            out[place][: part.size] = part
            start, stop = place.start - self._start, place.stop - self._start
            for at in range(max(bisect_right(self._offsets, start) - 1, 0), bisect_right(self._offsets, stop - 1)):
                offset = self._offsets[at]
                low, high = max(start, offset), min(stop, offset + self._tensors[at].nbytes)
                if low < high:
                    pairs.append((target[low:high], flat(at).view(torch.uint8)[low - offset : high - offset]))
        copy_to_host(pairs)
        self._tensors = []


class _Flattened:
    """Returns the tensor at an index in flattened form.

    Flattening may copy the tensor, and one tensor may span many byte ranges, so the last result is cached.
    """

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._tensors, self._at, self._flat = tensors, -1, torch.empty(0)

    def __call__(self, at: int) -> torch.Tensor:
        if at != self._at:
            tensor = self._tensors[at]
            self._at, self._flat = at, tensor.contiguous().as_strided((tensor.numel(),), (1,))
        return self._flat


def _aligned(size: int, multiple: int) -> int:
    return -(-size // multiple) * multiple


def header_in(data: npt.NDArray[np.uint8]) -> bytes:
    return data[_LENGTH.size : _LENGTH.size + _LENGTH.unpack(data[: _LENGTH.size].tobytes())[0]].tobytes()


def restored(data: npt.NDArray[np.uint8]) -> dict[str, Any]:
    """Deserialize a snapshot into new CPU tensors. Raises InvalidArgument if `data` is not a valid snapshot."""
    header = header_in(data)
    contents = torch.from_numpy(data)[_aligned(_LENGTH.size + len(header), _HEADER_ALIGNMENT) :]

    def tensor(item: Any, path: str) -> Any:
        if not isinstance(item, Mapping):
            return item
        try:
            kind, shape, strides, _, offset = item[TENSOR]
            dtype = vars(torch)[kind]
            out = torch.empty_strided(shape, strides, dtype=dtype) if strides else torch.empty(shape, dtype=dtype)
            return out.copy_(contents[offset : offset + out.nbytes].view(dtype).view(shape)) if out.numel() else out
        except (ValueError, TypeError, KeyError, RuntimeError) as error:
            raise InvalidArgument(f"{path} cannot be read: {error!r}", "was it written by a newer client?") from None

    state: dict[str, Any] = mapped(plain_data.loads(header), tensor)
    return state


def difference(one: bytes, other: bytes) -> str | None:
    """Describe the first item in which two headers differ, or return None if they are equal."""
    first, second = leaves(plain_data.loads(one)), leaves(plain_data.loads(other))
    for path in first | second:
        if path not in first or path not in second:
            return f"{path} exists in only one of the two states"
        left, right = first[path], second[path]
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            (*form, values, _), (*other_form, other_values, _) = left[TENSOR], right[TENSOR]
            if form[:2] != other_form[:2]:
                return f"{path} is {form[0]} {tuple(form[1])} and {other_form[0]} {tuple(other_form[1])}"
            if (form, values) != (other_form, other_values):
                return f"{path} has different values" if values != other_values else f"{path} has different strides"
        elif plain_data.dumps(left, path, NO_LIMIT) != plain_data.dumps(right, path, NO_LIMIT):
            return (
                f"{path} has different values"
                if isinstance(left, bytes)
                else f"{path} is {left!r:.80} and {right!r:.80}"
            )
    return None
