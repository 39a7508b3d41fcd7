"""Divides the blocks of a model among the processes of a group. The blocks of one process are its *share*.

A shard is the set of a model's blocks that one data group (a Raft group on the servers) stores. A rank has only one
stream per data group, so a shard is never split between processes.

A process stores its blocks in one flat array, in ascending order. The elements that the process has of one tensor are
therefore contiguous in that array. They are called the process's *part* of the tensor.

For example, take two shards with the blocks {0, 2} and {1, 3}, and a tensor that spans blocks 0 to 2. Process 0 gets
the first shard, and its part of the tensor is blocks 0 and 2. The part of process 1 is block 1.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.cluster.catalogue import ShardLocation


class Share:
    """The blocks of one process, and their positions in its flat array."""

    def __init__(self, layout: Layout, shards: Sequence[ShardLocation], owners: Sequence[int], index: int) -> None:
        """Assign the shards round-robin to the processes in `owners`. `index` is the index of this process."""
        self.layout, self.owners = layout, owners[: len(shards)]
        self.shards = tuple(shard for at, shard in enumerate(shards) if owners[at % len(owners)] == index)
        self._owner_of = {block: owners[at % len(owners)] for at, shard in enumerate(shards) for block in shard.numbers}
        self.blocks: dict[int, slice] = {}
        """The position of each of this process's blocks in its flat array."""
        self.elements = 0
        for block in sorted(block for shard in self.shards for block in shard.numbers):
            self.blocks[block] = slice(self.elements, self.elements + layout.block_elements(block))
            self.elements = self.blocks[block].stop
        self.places = {tensor.name: layout.tensor_slice(at) for at, tensor in enumerate(layout.spec.tensors)}
        """The position of each tensor in the flat array of the complete model."""
        self.parts: dict[str, slice] = {}
        """The position of each tensor's part in this process's flat array. A part may be empty."""
        end = 0
        for name in self.places:
            size = sum(stop - start for owner, start, stop in self.pieces(name) if owner == index)
            self.parts[name] = slice(end, end := end + size)

    def pieces(self, name: str) -> Iterator[tuple[int, int, int]]:
        """Yield (owner, start, stop) for each block that the tensor overlaps, with offsets relative to the tensor."""
        place = self.places[name]
        for block in self.layout.blocks_of(place):
            bounds = self.layout.block_slice(block)
            start, stop = max(bounds.start, place.start), min(bounds.stop, place.stop)
            yield self._owner_of[block], start - place.start, stop - place.start

    def names_in(self, block: int) -> list[str]:
        return [self.layout.spec.tensors[at].name for at in self.layout.tensors_in(block)]

    def new(self) -> Flat:
        return np.zeros(self.elements, FLOAT)

    def split(self, values: Flat) -> dict[str, Flat]:
        """Return a view of each tensor's part of `values`, by tensor name."""
        return {name: values[part] for name, part in self.parts.items()}

    def addressed(self, values: Flat, first: int = 0) -> Any:
        """Wrap this process's flat array so that it can be sliced with offsets into the complete model.

        Pushes and pulls use such offsets. Offset 0 of the wrapper corresponds to element `first` of the model.
        """
        return _Addressed(self, values, first)


class _Addressed:
    """Maps slices of the complete model to a share. Each slice must be exactly one of this process's blocks."""

    def __init__(self, share: Share, values: Flat, first: int) -> None:
        self._share, self._values, self._first = share, values, first

    def __getitem__(self, place: slice) -> Flat:
        (block,) = self._share.layout.blocks_of(slice(place.start + self._first, place.stop + self._first))
        return self._values[self._share.blocks[block]]

    def __setitem__(self, place: slice, values: Any) -> None:
        self[place][:] = values
