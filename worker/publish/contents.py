"""Converts between named tensors and the bytes of a published version, which form a safetensors file.

Tensors are sorted by decreasing element size and then by name, which keeps each tensor aligned. Equal names, shapes,
types and values always produce the same bytes. `NamedTensors` checks every tensor's offsets against its shape and the
size of the data.
"""

from __future__ import annotations

import sys
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver import errors
from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.errors import InvalidArgument, ProtocolError
from paramserver.model.spec import TENSORS_MAX, NonFinite
from paramserver.numerics.codecs import Codec, Encoded, encode, finite
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.checkpoint.safetensors_format import (
    BF16,
    F8_E4M3,
    F8_E5M2,
    LENGTH_BYTES,
    METADATA,
    PARSE_ERRORS,
    TYPE_NAMES,
    TYPES,
    build_header,
    parse_header,
)
from paramserver.worker.device.arrays import bits_from_gpus, bits_of, check_plain, widened
from paramserver.worker.device.caller import copy_to_host, is_cupy
from paramserver.worker.publish.deltas import WORD_BYTES, WORTH, DeltaBuilder

Bytes: TypeAlias = npt.NDArray[np.uint8]
Array: TypeAlias = npt.NDArray[Any]
Fingerprint: TypeAlias = tuple[str, tuple[int, ...], bytes]


@dataclass(frozen=True, slots=True)
class Packed:
    """The serialized bytes of a version.

    `flat` holds `size` bytes in a float32 array, with up to three bytes of padding. `layout` is the digest of the
    tensor names, shapes and types. `named` is the digest of all bytes.
    """

    flat: Flat
    size: int
    layout: bytes
    named: bytes
    base: bytes = b""
    """The digest of the earlier version to which `delta` applies."""
    delta: tuple[Flat, int] | None = None
    """The difference from `base` as a zero-padded float32 array, and its size in bytes. None if no useful delta exists.
    """

    @property
    def raw(self) -> Bytes:
        return self.flat.view(np.uint8)[: self.size]


FLOAT8 = {"float8_e4m3fn": F8_E4M3, "float8_e5m2": F8_E5M2}
"""Maps the float8 type names of ml_dtypes, JAX and PyTorch to safetensors types."""
FLOATS = ("F64", "F32", "F16", BF16)
ROUNDED = {None: None, "fp32": "F32", "bf16": BF16, "fp16": "F16"}
"""Maps a publisher's `dtype` option to the safetensors type that floats are rounded to. None keeps their types."""
LOOKED_AT = 1021
"""`_mostly_new` samples one byte out of this many. The stride is odd, so that the sample does not always hit the same
byte of a multi-byte number.
"""
BESIDE_FROM = 8 << 20
"""If a version has at least this many bytes, two threads share the work of comparing it with the previous version."""


def packed(
    tensors: Mapping[str, Any], dtype: str | None, non_finite: NonFinite, before: Packed | None = None
) -> Packed:
    """Validate and serialize tensors.

    `before` is the previous version. If its tensors have the same names, shapes and types, the new version overwrites
    its memory. If validation raises InvalidArgument or NonFinite, `before` is unchanged.
    """
    return written(checked(tensors, dtype, non_finite), before)


def checked(tensors: Mapping[str, Any], dtype: str | None, non_finite: NonFinite) -> dict[str, tuple[str, Array]]:
    """Validate tensors and round them to `dtype`, producing the input of `written`. Raises InvalidArgument or
    NonFinite.
    """
    if not isinstance(tensors, Mapping):
        raise InvalidArgument(f"weights: {type(tensors).__name__}", "expected a mapping of tensor names to arrays")
    if not 1 <= len(tensors) <= TENSORS_MAX:
        raise InvalidArgument(f"weights: {len(tensors)} tensors", f"expected 1 to {TENSORS_MAX}")
    copied = bits_from_gpus(tensors, "weights")
    found = {
        name: tensors.bits(name)
        if isinstance(tensors, NamedTensors)
        else _bits_of(name, tensors[name], copied.get(name))
        for name in tensors
    }
    return {_checked_name(name): _typed(name, *bits, dtype, non_finite) for name, bits in found.items()}


def written(
    arrays: Mapping[str, tuple[str, Array]], before: Packed | None = None, metadata: Mapping[str, str] | None = None
) -> Packed:
    """Serialize `arrays`, which maps each name to a safetensors type and an array (raw bits for bfloat16 and float8).

    If the previous version `before` has the same layout, its memory is overwritten and a delta may be computed.
    """
    order = sorted(arrays, key=lambda name: (-arrays[name][1].itemsize, name))
    header = build_header(((name, arrays[name][0], arrays[name][1].shape) for name in order), metadata or None)
    layout = digest([header[LENGTH_BYTES:]])
    *starts, size = accumulate((arrays[name][1].nbytes for name in order), initial=len(header))
    again = before is not None and before.layout == layout
    flat = before.flat if before is not None and again else np.zeros(-(-size // FLOAT.itemsize), FLOAT)
    raw = flat.view(np.uint8)
    if not again:
        raw[: len(header)] = np.frombuffer(header, np.uint8)
    places = [(start, arrays[name][1]) for start, name in zip(starts, order, strict=True)]
    if before is None or not again or _mostly_new(raw, places):
        for start, array in places:
            np.copyto(raw[start : start + array.nbytes].view(array.dtype).reshape(array.shape), array)
        return Packed(flat, size, layout, digest([raw[:size].data]))
    changes = _changes(flat, places)
    named = digest([raw[:size].data])
    return before if named == before.named else Packed(flat, size, layout, named, before.named, changes.delta())


def _mostly_new(raw: Bytes, places: Sequence[tuple[int, Array]]) -> bool:
    """Estimate from a sample of bytes whether so much has changed that computing a delta is pointless."""
    looked = differing = 0
    for start, array in places:
        if array.flags.c_contiguous:
            some = array.reshape(-1).view(np.uint8)[::LOOKED_AT]
            looked += some.size
            differing += int(np.count_nonzero(raw[start : start + array.nbytes : LOOKED_AT] != some))
    return differing > WORTH * looked and looked > LOOKED_AT


def _changes(flat: Flat, places: Sequence[tuple[int, Array]]) -> DeltaBuilder:
    """Write each array at its byte offset into the previous version, `flat`, and record the differences."""

    def put(some: Sequence[tuple[int, Array]]) -> DeltaBuilder:
        changes = DeltaBuilder(flat)
        for start, array in some:
            changes.put(start, np.ascontiguousarray(array).reshape(-1).view(np.uint8))
        return changes

    # Deltas compare 2-byte words. Split the work at a word boundary, so that the two threads never write to the same
    # word.
    half = next((at for at, (start, _) in enumerate(places) if start * 2 >= flat.nbytes and start % WORD_BYTES == 0), 0)
    if not half or flat.nbytes < BESIDE_FROM:
        return put(places)
    with ThreadPoolExecutor(1, "paramserver-changes") as beside:
        later = beside.submit(put, places[half:])
        changes = put(places[:half])
        changes.go_on(later.result())
    return changes


def _bits_of(name: str, value: Any, copied: tuple[Array, bool] | None) -> tuple[Array, str]:
    """Return `value` as a NumPy array, and its safetensors type if the array holds raw bfloat16 or float8 bits.

    For all other types, the second value is an empty string. `copied` is the result of `bits_of`, if it is known.
    """
    check_plain(name, value)
    kind = str(getattr(value, "dtype", "")).removeprefix("torch.")
    of_torch = type(value).__module__.partition(".")[0] == "torch"
    if of_torch and value.device.type != "cpu":
        value = value.cpu()  # PyTorch copies from any of its devices, without CuPy
    if kind not in FLOAT8:
        array, bfloat16 = copied or bits_of(name, value)
        return array, BF16 if bfloat16 else ""
    if copied:
        value = copied[0]
    elif of_torch:
        value = value.detach().view(sys.modules["torch"].uint8)
    elif is_cupy(value):
        value = copy_to_host(value.view(np.uint8), f"tensor {name!r}")
    return np.asarray(value).view(np.uint8), FLOAT8[kind]


def _values8(kind: str) -> npt.NDArray[np.float32]:
    """Return a lookup table with the float32 value of each of the 256 bit patterns of a float8 type."""
    codes = np.arange(256)
    if kind == F8_E5M2:  # E5M2 is the upper byte of a float16.
        return (codes << 8).astype(np.uint16).view(np.float16).astype(FLOAT)
    exponent, fraction = (codes >> 3) & 15, codes & 7
    sizes = np.where(exponent > 0, (8 + fraction) * 2.0 ** (exponent - 10.0), fraction * 2.0**-9)
    sizes[(codes & 127) == 127] = np.nan
    return np.where(codes < 128, sizes, -sizes).astype(FLOAT)


VALUES8 = {kind: _values8(kind) for kind in (F8_E4M3, F8_E5M2)}


def _checked_name(name: object) -> str:
    """Validate a tensor name. It may contain dots, as names in a state dict do."""
    if not isinstance(name, str) or not name or len(name) > NAME_CHARACTERS_MAX or not name.isprintable():
        raise InvalidArgument(
            f"tensor {str(name)[:50]!r}", f"expected a printable name of 1 to {NAME_CHARACTERS_MAX} characters"
        )
    if name == METADATA:
        raise InvalidArgument(f"the tensor name {name!r} is reserved by safetensors", "rename the tensor")
    return name


def _typed(name: str, array: Array, bits: str, dtype: str | None, non_finite: NonFinite) -> tuple[str, Array]:
    """Round and check one tensor, and return its safetensors type and array.

    `array` and `bits` are the two results of `_bits_of`.
    """
    array = array.astype(array.dtype.newbyteorder("<"), copy=False)
    kind = bits or TYPE_NAMES.get(array.dtype)
    if kind is None:
        raise InvalidArgument(f"tensor {name!r}: {array.dtype}", f"expected one of {', '.join(TYPES)}")
    if kind in FLOATS and (wanted := ROUNDED[dtype] or kind) != kind:
        values = widened(array) if kind == BF16 else array
        kind = wanted
        with np.errstate(all="ignore"):  # Values that overflow become infinite, and are checked below.
            if kind == BF16:
                flat = np.ascontiguousarray(values, FLOAT).reshape(-1)
                array = np.frombuffer(encode(Codec.BF16, flat), TYPES[BF16]).reshape(array.shape)
            else:
                array = values.astype(TYPES[kind])
    if non_finite is not NonFinite.ALLOW and (kind in FLOATS or kind in VALUES8) and not _all_finite(kind, array):
        place = int(np.argmin(np.reshape(_finite(kind, array), -1)))
        raise errors.NonFinite(
            f"tensor {name!r} element {place} is NaN or infinite in {kind}",
            "nothing was published; to publish such values, create the Publisher with non_finite=NonFinite.ALLOW",
            tensor=name,
        )
    return kind, array


def _all_finite(kind: str, array: Array) -> bool:
    if kind in (BF16, "F16"):  # Check the raw bits, because np.isfinite is slow for float16.
        return finite(Encoded(Codec.BF16 if kind == BF16 else Codec.FP16, array.ravel("K").view(np.uint16)))
    return bool(np.all(_finite(kind, array)))


def _finite(kind: str, array: Array) -> Any:
    if kind in VALUES8:
        return np.isfinite(VALUES8[kind])[array]
    return (array & 0x7F80) != 0x7F80 if kind == BF16 else np.isfinite(array)


class NamedTensors(Mapping[str, Array]):
    """Maps tensor names to NumPy views of safetensors bytes. Only bfloat16 and float8 are copied, to float32."""

    def __init__(self, raw: Bytes) -> None:
        """Parse `raw`, the bytes of a safetensors file. Raises ProtocolError."""
        self._raw: Bytes | None = raw
        self.tensors: dict[str, tuple[str, tuple[int, ...], Bytes]] = {}
        """The safetensors type, shape and bytes of each tensor, sorted by name."""
        self._fingerprints: dict[str, Fingerprint] | None = None
        try:
            header = parse_header(lambda offset, count: raw[offset : offset + count].tobytes(), raw.size)
            self.metadata = header.metadata
            for name, (kind, shape, start, stop) in sorted(header.tensors.items()):
                if kind not in TYPES:
                    raise ProtocolError(f"tensor {name!r} is of type {kind!r}", f"expected one of {', '.join(TYPES)}")
                if stop > raw.size:
                    raise ValueError(f"the offsets of tensor {name!r} do not match its shape or the file")
                self.tensors[name] = (kind, shape, raw[start:stop])
        except PARSE_ERRORS as error:
            raise ProtocolError(f"invalid safetensors data: {error!r}"[:300]) from None

    @classmethod
    def joined(cls, parts: Sequence[NamedTensors]) -> NamedTensors:
        """Combine the tensors of several parts without copying them."""
        made = cls.__new__(cls)
        made._raw, made.metadata = None, {}
        known = [part._fingerprints for part in parts if part._fingerprints is not None]
        made._fingerprints = dict(ChainMap(*known)) if len(known) == len(parts) else None
        made.tensors = dict(sorted((name, one) for part in parts for name, one in part.tensors.items()))
        return made

    @property
    def raw(self) -> Bytes:
        """The bytes of one safetensors file that contains all tensors."""
        if self._raw is None:
            arrays = {name: (kind, self.bits(name)[0]) for name, (kind, _, _) in self.tensors.items()}
            self._raw = written(arrays).raw
        return self._raw

    def __getitem__(self, name: str) -> Array:
        array, bits = self.bits(name)
        if bits in VALUES8:
            return np.asarray(VALUES8[bits][array])
        return widened(array) if bits else array

    def bits(self, name: str) -> tuple[Array, str]:
        """Return a view of a tensor, and its safetensors type if it holds raw bfloat16 or float8 bits (else "")."""
        kind, shape, raw = self.tensors[name]
        return raw.view(TYPES[kind]).reshape(shape), kind if kind == BF16 or kind in VALUES8 else ""

    def __iter__(self) -> Iterator[str]:
        return iter(self.tensors)

    def __len__(self) -> int:
        return len(self.tensors)

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Return the type, shape and digest of each tensor. The result of the first call is cached."""
        if self._fingerprints is None:
            self._fingerprints = {
                name: (kind, shape, digest([raw.data])) for name, (kind, shape, raw) in self.tensors.items()
            }
        return self._fingerprints

    def torch(self) -> dict[str, Any]:
        """Return PyTorch tensors that have the stored types and share this object's memory."""
        import torch

        found = {}
        for name, (kind, shape, raw) in self.tensors.items():
            if kind == BF16:
                found[name] = torch.from_numpy(raw.view(np.int16)).view(torch.bfloat16).reshape(shape)
            elif kind in VALUES8:
                names = {safetensors: name for name, safetensors in FLOAT8.items()}
                found[name] = torch.from_numpy(raw).view(getattr(torch, names[kind])).reshape(shape)
            else:
                found[name] = torch.from_numpy(raw.view(TYPES[kind])).reshape(shape)
        return found


def checked_dtype(dtype: str | None) -> str | None:
    """Validate a publisher's `dtype` option. Raises InvalidArgument."""
    if dtype not in ROUNDED:
        raise InvalidArgument(f"dtype {dtype!r}", f"expected None or {listed([one for one in ROUNDED if one], ', ')}")
    return dtype
