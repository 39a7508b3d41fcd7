"""Packs a model's tensors into one flat array, and divides that array into blocks.

The flat array holds the tensors in the order of the spec, row-major, as little-endian float32. A *block* is a slice of
`block_bytes / 4` elements, and is the unit that is pushed, replicated and pulled. A step always sends the blocks in
ascending order.

Buffers (tensors that are not trained) come last and start a new block. The blocks before them are called *trained
blocks*. Only the last trained block and the last buffer block can be shorter than the others. For example, with 1,024
elements per block, 2,500 trained elements and 100 buffer elements give four blocks of 1,024, 1,024, 452 and 100
elements.

Every element belongs to exactly one tensor and one block. Per-tensor work is either done inside NumPy or precomputed,
so a step with ten thousand small tensors costs little more than a step with one tensor of the same total size.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from operator import attrgetter, eq
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.errors import Problem, Reason, Refusal, invalid, refuse_problems
from paramserver.model.spec import ModelSpec
from paramserver.numerics.types import FLOAT, Flat


class Layout:
    """The positions of the tensors and blocks of a valid spec.

    Sizes count elements unless their name mentions bytes.
    """

    __slots__ = (
        "_cohorts",
        "_index",
        "_offsets",
        "_spans",
        "block_elements_full",
        "blocks",
        "elements",
        "spec",
        "trained_blocks",
        "trained_elements",
    )

    def __init__(self, spec: ModelSpec) -> None:
        self.spec = spec
        self._index: _TensorIndex | None = None
        self._spans: dict[int, tuple[tuple[int, ...], tuple[int, ...]]] = {}
        self._cohorts = spec.cohorts if spec.tensors else {}
        self._offsets: list[int] = []
        self.elements = 0
        for tensor in spec.tensors:
            self._offsets.append(self.elements)
            self.elements += tensor.elements
        self.block_elements_full = spec.block_bytes // FLOAT.itemsize
        buffers = sum(tensor.elements for tensor in spec.tensors if tensor.buffer) if spec.param_groups else 0
        self.trained_elements = self.elements - buffers
        """The number of elements before the first buffer."""
        self.trained_blocks = -(-self.trained_elements // self.block_elements_full)
        """The number of blocks before the first block that holds buffers."""
        self.blocks = self.trained_blocks - (-buffers // self.block_elements_full)

    def block_slice(self, block: int) -> slice:
        """Return the block's slice of the flat array. Raises `Refusal` if the model has no such block."""
        if block >= self.blocks and self.spec.tables:
            # Block numbers from `self.blocks` upward identify parts of the embedding tables. Those parts have no
            # elements in the flat array.
            return slice(self.elements, self.elements)
        if not 0 <= block < self.blocks:
            raise invalid("block", f"0 to {self.blocks - 1}", block)
        size = self.block_elements_full
        if block < self.trained_blocks:
            return slice(block * size, min((block + 1) * size, self.trained_elements))
        start = self.trained_elements + (block - self.trained_blocks) * size
        return slice(start, min(start + size, self.elements))

    def blocks_of(self, place: slice) -> range:
        """Return the blocks that overlap `place`, which is one tensor's slice of the flat array."""
        size = self.block_elements_full
        first, start = (0, 0) if place.start < self.trained_elements else (self.trained_blocks, self.trained_elements)
        return range(first + (place.start - start) // size, first + (place.stop - 1 - start) // size + 1)

    def tensors_in(self, block: int) -> range:
        """Return the indexes in `spec.tensors` of the tensors that overlap the block."""
        place = self.block_slice(block)
        return range(bisect_right(self._offsets, place.start) - 1, bisect_right(self._offsets, place.stop - 1))

    def spans_in(self, block: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the edges of the block's tensors within the block, and the parameter group of each tensor.

        The n-th tensor extends from `edges[n]` to `edges[n + 1]`.
        """
        if block not in self._spans:
            place, positions = self.block_slice(block), self.tensors_in(block)
            edges = (0, *(self._offsets[at] - place.start for at in positions[1:]), place.stop - place.start)
            self._spans[block] = edges, tuple(self.spec.tensors[at].group for at in positions)
        return self._spans[block]

    def cohort(self, position: int) -> int:
        """Return the number in `ModelSpec.cohorts` of `spec.tensors[position]`, or 0 if it has none."""
        return self._cohorts.get(self.spec.tensors[position].name, 0) if self._cohorts else 0

    def cohorts_in(self, block: int) -> list[int]:
        """Return the cohorts of the block's tensors in ascending order. The block has optimizer scalars for each."""
        return sorted(set(map(self.cohort, self.tensors_in(block)))) if self._cohorts else [0]

    def holds_buffers(self, block: int) -> bool:
        """Return whether the block holds buffers.

        Such a block is always sent and logged as fp32, may contain NaN or infinity, and has no optimizer state.
        """
        return block >= self.trained_blocks

    def block_elements(self, block: int) -> int:
        place = self.block_slice(block)
        return int(place.stop - place.start)

    def elements_in(self, blocks: range) -> int:
        """Return the total size of these blocks.

        Only the last trained block and the model's last block can be short.
        """
        short = {block for block in (self.trained_blocks - 1, self.blocks - 1) if block in blocks}
        return (len(blocks) - len(short)) * self.block_elements_full + sum(map(self.block_elements, short))

    def block_bytes(self, block: int) -> int:
        """Return the size in bytes of the block's fp32 weights."""
        return self.block_elements(block) * FLOAT.itemsize

    def tensor_slice(self, position: int) -> slice:
        """Return the slice of the flat array that holds `spec.tensors[position]`."""
        start = self._offsets[position]
        return slice(start, start + self.spec.tensors[position].elements)

    def tensor_at(self, element: int) -> tuple[str, int]:
        """Return the name of the tensor that holds an element of the flat array, and the element's row-major index
        within that tensor.
        """
        if not 0 <= element < self.elements:
            raise invalid("element", f"0 to {self.elements - 1}", element)
        position = bisect_right(self._offsets, element) - 1
        return self.spec.tensors[position].name, element - self._offsets[position]

    def flatten(self, tensors: Mapping[str, Any], out: Flat | None = None) -> Flat:
        """Copy named arrays of any float type into a flat float32 array, and return that array.

        The result is written to `out` if it is given. `out` must have the shape (elements,).

        Raises `Refusal` before writing anything if a tensor is missing, is unknown, has the wrong shape or is not a
        float array. The error names every such tensor. Its reason is SPEC_MISMATCH and its code is INVALID_ARGUMENT.
        """
        arrays = self._tensor_index().arrays(tensors)
        if arrays is None:
            self._check(tensors)
            arrays = [np.asarray(tensors[tensor.name]) for tensor in self.spec.tensors]
        flat = np.empty(self.elements, FLOAT) if out is None else out
        if flat.shape != (self.elements,) or flat.dtype != FLOAT:
            raise ValueError(f"out: expected ({self.elements},) float32, received {flat.shape} {flat.dtype}")
        # One NumPy call flattens all arrays in row-major order and concatenates them.
        np.concatenate(arrays or [flat], axis=None, out=flat, casting="same_kind")
        return flat

    def unflatten(self, flat: Flat) -> dict[str, npt.NDArray[np.float32]]:
        """Return each tensor by name as a view of the flat array, without copying."""
        if flat.shape != (self.elements,):
            raise ValueError(f"flat: expected ({self.elements},), received {flat.shape}")
        return self._tensor_index().views(flat)

    def _tensor_index(self) -> _TensorIndex:
        """Return the tensor index. It is built on first use, because servers never flatten or unflatten tensors."""
        if self._index is None:
            self._index = _TensorIndex(self)
        return self._index

    def _check(self, tensors: Mapping[str, Any]) -> None:
        problems: list[Problem] = []
        known = {tensor.name for tensor in self.spec.tensors}
        problems += [
            Problem(f"tensor {name!r}", "a tensor of the model", "an unknown one")
            for name in tensors
            if name not in known
        ]
        for tensor in self.spec.tensors:
            if tensor.name not in tensors:
                problems.append(Problem(f"tensor {tensor.name!r}", f"shape {tensor.shape}", "nothing"))
                continue
            array = np.asanyarray(tensors[tensor.name])
            if array.shape != tensor.shape:
                problems.append(Problem(f"tensor {tensor.name!r}", f"shape {tensor.shape}", f"shape {array.shape}"))
            elif array.dtype.kind != "f":
                problems.append(Problem(f"tensor {tensor.name!r}", "floats", str(array.dtype)))
        try:
            refuse_problems(problems)
        except Refusal as refusal:
            raise Refusal(
                Reason.SPEC_MISMATCH,
                refusal.message,
                code="INVALID_ARGUMENT",
                field=refusal.field,
                expected=refusal.expected,
                received=refusal.received,
            ) from None


class _TensorIndex:
    """The precomputed name, shape and slice of each tensor, in the order of the spec."""

    __slots__ = ("_names", "_shapes", "_slices")

    def __init__(self, layout: Layout) -> None:
        tensors = layout.spec.tensors
        self._names = [tensor.name for tensor in tensors]
        self._shapes = [tensor.shape for tensor in tensors]
        self._slices = [layout.tensor_slice(position) for position in range(len(tensors))]

    def arrays(self, tensors: Mapping[str, Any]) -> list[npt.NDArray[Any]] | None:
        """Return the arrays in the order of the spec if they are plain NumPy arrays that match it exactly.

        This is the fast path. If it returns None, the caller must run the full check.
        """
        try:
            found = [tensors[name] for name in self._names]
        except KeyError:
            return None
        plain = len(tensors) == len(found) and set(map(type, found)) == {np.ndarray}
        # Compare the shapes one at a time. This avoids a list of all shapes, which would trigger the garbage collector
        # in every step.
        if not plain or not all(map(eq, map(_SHAPE, found), self._shapes, strict=False)):
            return None
        return found if all(dtype.kind == "f" for dtype in set(map(_DTYPE, found))) else None

    def views(self, flat: Flat) -> dict[str, npt.NDArray[np.float32]]:
        return {
            name: flat[place] if len(shape) == 1 else flat[place].reshape(shape)
            for name, place, shape in zip(self._names, self._slices, self._shapes, strict=True)
        }


_SHAPE, _DTYPE = attrgetter("shape"), attrgetter("dtype")
