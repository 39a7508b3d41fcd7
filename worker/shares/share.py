"""Divides the blocks of a model among the processes of a group.

A rank has one stream per data group, so the blocks of a data group are never split. A process stores its blocks one
after the other in ascending order. Its elements of any tensor are therefore contiguous, and are called its *part*.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.cluster.catalogue import ShardLocation


class Share:
    def __init__(self, layout: Layout, shards: Sequence[ShardLocation], owners: Sequence[int], index: int) -> None:
        """`owners`: the processes that take the shards in turn. `index`: this process."""
        self.layout, self.owners = layout, owners[: len(shards)]
        self.shards = tuple(shard for at, shard in enumerate(shards) if owners[at % len(owners)] == index)
        self._owner_of = {block: owners[at % len(owners)] for at, shard in enumerate(shards) for block in shard.numbers}
        self.blocks: dict[int, slice] = {}
        """Where this process stores each of its blocks."""
        self.elements = 0
        for block in sorted(block for shard in self.shards for block in shard.numbers):
            self.blocks[block] = slice(self.elements, self.elements + layout.block_elements(block))
            self.elements = self.blocks[block].stop
        self.places = {tensor.name: layout.tensor_slice(at) for at, tensor in enumerate(layout.spec.tensors)}
        """Where each tensor is in the flat space of the complete model."""
        self.parts: dict[str, slice] = {}
        """Where this process stores its part of each tensor. A part may be empty."""
        end = 0
        for name in self.places:
            size = sum(stop - start for owner, start, stop in self.pieces(name) if owner == index)
            self.parts[name] = slice(end, end := end + size)

    def pieces(self, name: str) -> Iterator[tuple[int, int, int]]:
        """For each block of a tensor: its process, and the start and the stop of its elements within the tensor."""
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
        """Views of the part of each tensor."""
        return {name: values[part] for name, part in self.parts.items()}

    def addressed(self, values: Flat, first: int = 0) -> Any:
        """The values as a step or a pull addresses them: as the flat space of the complete model from `first` on."""
        return _Addressed(self, values, first)


class _Addressed:
    """Accepts only the slices of this process's blocks."""

    def __init__(self, share: Share, values: Flat, first: int) -> None:
        self._share, self._values, self._first = share, values, first

    def __getitem__(self, place: slice) -> Flat:
        (block,) = self._share.layout.blocks_of(slice(place.start + self._first, place.stop + self._first))
        return self._values[self._share.blocks[block]]

    def __setitem__(self, place: slice, values: Any) -> None:
        self[place][:] = values
