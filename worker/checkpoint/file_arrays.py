"""Reads and writes arrays in safetensors and .npz files in slices, because they may not fit in memory.

The libraries for these formats can write only complete arrays.
"""

from __future__ import annotations

import io
import math
import os
import struct
import weakref
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TypeAlias

import numpy as np
import numpy.typing as npt
import xxhash

from paramserver.common.scratch_file import SYNC_BYTES, ScratchFile
from paramserver.errors import CheckpointError
from paramserver.worker.checkpoint.safetensors_format import (
    PARSE_ERRORS,
    TYPE_NAMES,
    TensorLocation,
    build_header,
    parse_header,
)

SLICE_BYTES = 4 << 20
_NUMBER_TYPES = {name: dtype for dtype, name in TYPE_NAMES.items() if dtype.kind in "iuf"}
_ZIP_HEAD = struct.Struct("<26xHH")  # the lengths of a member's name and extra field


class PacedFile(io.BufferedWriter):
    """A new file that is synced every few megabytes.

    A server may keep its log on the same disk. Syncing the entire file at the end would stall that server's writes.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "w"))
        self._unsynced = 0

    def write(self, data: Any, /) -> int:
        count = super().write(data)
        self._unsynced += count
        if self._unsynced >= SYNC_BYTES:
            self._unsynced = 0
            os.fsync(self.fileno())
        return count


class OpenFile:
    """A descriptor that stays open while any array refers to it, even if the file is replaced."""

    def __init__(self, file: IO[bytes]) -> None:
        self.number = os.dup(file.fileno())
        weakref.finalize(self, os.close, self.number)


@dataclass(frozen=True, slots=True)
class FileArray:
    """A C-ordered array at `offset` in a file."""

    file: OpenFile | ScratchFile
    offset: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    def __len__(self) -> int:
        return self.shape[0]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def read(self, start: int, stop: int) -> npt.NDArray[Any]:
        """Read and return `array[start:stop]`. Raises CheckpointError."""
        start = min(start, len(self))
        rows = np.empty((min(stop, len(self)) - start, *self.shape[1:]), self.dtype)
        target = rows.reshape(-1).view(np.uint8).data
        at = self.offset + start * math.prod(self.shape[1:]) * self.dtype.itemsize
        while len(target):
            try:
                count = os.preadv(self.file.number, [target], at)
            except OSError as error:
                raise CheckpointError(f"the file could not be read: {error.strerror or error}") from None
            if not count:
                raise CheckpointError("the file ends in the middle of an array", "it is truncated")
            target, at = target[count:], at + count
        return rows

    def slices(self) -> Iterator[npt.NDArray[Any]]:
        size = max(1, SLICE_BYTES * len(self) // max(1, self.nbytes))
        return (self.read(start, start + size) for start in range(0, len(self), size))

    def digest(self) -> str:
        state = xxhash.xxh3_128()
        for rows in self.slices():
            state.update(rows.data)
        return state.hexdigest()


AnyArray: TypeAlias = npt.NDArray[Any] | FileArray


class Spool:
    """Collects the rows of an array in an unnamed file in `directory`. Raises OSError."""

    def __init__(self, directory: Path, row_shape: tuple[int, ...], dtype: npt.DTypeLike) -> None:
        self._file = ScratchFile(directory)
        self._row_shape, self._dtype, self._rows = row_shape, np.dtype(dtype), 0
        self.digest = xxhash.xxh3_128()

    def append(self, rows: npt.NDArray[Any]) -> None:
        data = np.ascontiguousarray(rows, self._dtype).reshape(-1).view(np.uint8).data
        self.digest.update(data)
        self._file.append(data)
        self._rows += len(rows)

    def array(self) -> FileArray:
        return FileArray(self._file, 0, (self._rows, *self._row_shape), self._dtype)


def _write_values(file: IO[bytes], array: AnyArray) -> None:
    for rows in array.slices() if isinstance(array, FileArray) else [np.ascontiguousarray(array)]:
        file.write(rows.reshape(-1).view(np.uint8).data)


def write_safetensors(file: IO[bytes], arrays: Mapping[str, AnyArray], metadata: Mapping[str, str]) -> None:
    ordered = sorted(arrays.items(), key=lambda item: -item[1].dtype.itemsize)  # This order keeps every array aligned.
    file.write(build_header(((name, TYPE_NAMES[array.dtype], array.shape) for name, array in ordered), metadata))
    for _, array in ordered:
        _write_values(file, array)


def open_safetensors(path: Path) -> tuple[dict[str, FileArray], dict[str, str]]:
    """Return the arrays of a file, without reading their values, and its metadata. Raises CheckpointError or OSError.

    An array that is not of a NumPy number type, such as bfloat16, gets a void dtype. Its `dtype.metadata["name"]` is
    the safetensors type.
    """
    with path.open("rb") as file:
        size, opened = os.fstat(file.fileno()).st_size, OpenFile(file)
        try:
            start, tensors, metadata = parse_header(lambda offset, count: os.pread(opened.number, count, offset), size)
            arrays = {name: _located(opened, tensor) for name, tensor in tensors.items()}
        except PARSE_ERRORS as error:
            hint = "the file is corrupt, or has another format"
            raise CheckpointError(f"invalid safetensors file: {str(error)[:200]}", hint) from None
    for array in sorted(arrays.values(), key=lambda array: (array.offset, array.nbytes)):
        if array.offset != start:
            raise CheckpointError("invalid safetensors file: its arrays overlap or leave a gap", "the file is corrupt")
        start += array.nbytes
    if start != size:
        raise CheckpointError(f"expected a file of {start} bytes, found {size}", "the file is truncated or corrupt")
    return arrays, metadata


def _located(file: OpenFile, tensor: TensorLocation) -> FileArray:
    kind, shape, start, stop = tensor
    dtype = _NUMBER_TYPES.get(kind)
    if dtype is None:
        dtype = np.dtype(f"V{max(1, (stop - start) // max(1, math.prod(shape)))}", metadata={"name": kind})
    array = FileArray(file, start, shape, dtype)
    if array.nbytes != stop - start:
        raise ValueError("the size of an array does not match its shape")
    return array


def write_npy(file: IO[bytes], array: FileArray) -> None:
    np.lib.format.write_array_header_1_0(file, {"descr": array.dtype.str, "fortran_order": False, "shape": array.shape})
    _write_values(file, array)


def npz_member(archive: zipfile.ZipFile, name: str, file: OpenFile) -> FileArray:
    """Locate an uncompressed member of the archive in `file`. Raises ValueError and the errors of `zipfile`."""
    info = archive.getinfo(name)
    with archive.open(info) as member:
        if np.lib.format.read_magic(member) != (1, 0):
            raise ValueError(f"{name} has an unknown header")
        shape, fortran_order, dtype = np.lib.format.read_array_header_1_0(member)
        header_bytes = member.tell()
    lengths = _ZIP_HEAD.unpack(os.pread(file.number, _ZIP_HEAD.size, info.header_offset))
    array = FileArray(file, info.header_offset + _ZIP_HEAD.size + sum(lengths) + header_bytes, shape, dtype)
    if fortran_order or header_bytes + array.nbytes != info.file_size:
        raise ValueError(f"the size of {name} does not match its shape")
    return array
