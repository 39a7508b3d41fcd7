"""Keeps the flat arrays of a large checkpoint in files, so that no process holds the complete model in memory."""

from __future__ import annotations

import math
import os
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from paramserver.common.scratch_file import ScratchFile
from paramserver.errors import CheckpointError
from paramserver.model.layout import Layout
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.checkpoint.file_arrays import AnyArray, FileArray

IN_MEMORY_BYTES_MAX = 256 << 20
"""A checkpoint up to this size is saved and loaded in memory, which is faster and needs no temporary file."""


def is_large(size_bytes: int) -> bool:
    return size_bytes > IN_MEMORY_BYTES_MAX


class FileFlat:
    """A flat float32 array that is made of smaller arrays, called pieces, and is read in slices.

    A piece may be in memory or in a file. Elements that no piece covers are zero.
    """

    def __init__(self, elements: int, pieces: Iterable[tuple[int, AnyArray]]) -> None:
        """Each piece is a pair: the position of its first element in the flat array, and an array of any shape."""
        self.nbytes = elements * FLOAT.itemsize
        self._pieces = sorted(((start, _reshaped(array)) for start, array in pieces), key=lambda piece: piece[0])
        self._starts = [start for start, _ in self._pieces]

    def __getitem__(self, place: slice) -> Flat:
        """Read a slice into memory. Raises CheckpointError."""
        values = np.zeros(place.stop - place.start, FLOAT)
        first = max(0, bisect_right(self._starts, place.start) - 1)
        for start, array in self._pieces[first : bisect_right(self._starts, place.stop)]:
            low, high = max(place.start - start, 0), min(place.stop - start, len(array))
            if low < high:
                found = array.read(low, high) if isinstance(array, FileArray) else array[low:high]
                values[start + low - place.start : start + high - place.start] = found
        return values

    def tobytes(self) -> bytes:
        return self[0 : self.nbytes // FLOAT.itemsize].tobytes()

    def array(self, place: slice, shape: tuple[int, ...]) -> AnyArray:
        """Return the elements at `place` with the given shape.

        The result stays on disk if all the elements are in one piece, and that piece is in a file.
        """
        start, piece = self._pieces[bisect_right(self._starts, place.start) - 1]
        if shape and isinstance(piece, FileArray) and start <= place.start and place.stop <= start + len(piece):
            return replace(piece, offset=piece.offset + (place.start - start) * FLOAT.itemsize, shape=shape)
        return self[place].reshape(shape)


AnyFlat: TypeAlias = Any
"""`Flat` or `FileFlat`. Both return a `Flat` for a slice."""


class FlatSpool(FileFlat):
    """A flat array in a temporary file in `directory`, which can be written in any order. Raises CheckpointError."""

    def __init__(self, directory: Path, elements: int) -> None:
        self._directory = directory
        try:
            self._file = ScratchFile(directory)
            os.ftruncate(self._file.number, elements * FLOAT.itemsize)
        except OSError as error:
            raise self._failed(error) from None
        super().__init__(elements, [(0, FileArray(self._file, 0, (elements,), FLOAT))])

    def write(self, pieces: Iterable[tuple[int, Flat]]) -> None:
        try:
            for start, values in pieces:
                os.lseek(self._file.number, start * FLOAT.itemsize, os.SEEK_SET)
                self._file.append(values.data.cast("B"))
        except OSError as error:
            raise self._failed(error) from None

    def _failed(self, error: OSError) -> CheckpointError:
        cause = f"a temporary file in {str(self._directory)!r} could not be written: {error.strerror or error}"
        return CheckpointError(cause, "nothing was changed; a large save needs twice the space of its file")


def _reshaped(array: AnyArray) -> AnyArray:
    return replace(array, shape=(math.prod(array.shape),)) if isinstance(array, FileArray) else array.reshape(-1)


def array_of(flat: AnyFlat, place: slice, shape: tuple[int, ...]) -> AnyArray:
    found: AnyArray = flat.array(place, shape) if isinstance(flat, FileFlat) else flat[place].reshape(shape)
    return found


def tensors_of(layout: Layout, flat: AnyFlat) -> Mapping[str, AnyArray]:
    """Split a flat array into named tensors, like `Layout.unflatten`. File-backed tensors stay on disk."""
    if not isinstance(flat, FileFlat):
        return layout.unflatten(flat)
    return {one.name: flat.array(layout.tensor_slice(at), one.shape) for at, one in enumerate(layout.spec.tensors)}


def flat_of(elements: int, pieces: Sequence[tuple[int, AnyArray]]) -> AnyFlat:
    """Combine pieces into a flat array. The result is in memory only if all pieces are."""
    flat = FileFlat(elements, pieces)
    return flat if any(isinstance(array, FileArray) for _, array in pieces) else flat[0:elements]
