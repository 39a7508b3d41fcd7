"""Counts which blocks are complete while a gradient is submitted tensor by tensor."""

from __future__ import annotations

from paramserver.model.layout import Layout


class BlockProgress:
    """Counts the missing elements of each block. Every tensor must be added exactly once."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._left = [layout.block_elements(block) for block in range(layout.blocks)]
        self._given: set[int] = set()

    def add(self, place: slice, *, zeros: bool = False) -> list[int]:
        """Add the tensor at `place` in the flat buffer, and return the blocks that it completes.

        Pass `zeros` for a frozen tensor, which has no gradient.
        """
        whole = []
        for block in self._layout.blocks_of(place):
            bounds = self._layout.block_slice(block)
            low, high = max(place.start, bounds.start), min(place.stop, bounds.stop)
            self._left[block] -= high - low
            if not zeros:
                self._given.add(block)
            if not self._left[block]:
                whole.append(block)
        return whole

    @property
    def open(self) -> list[int]:
        """Blocks that are not complete."""
        return [block for block, left in enumerate(self._left) if left]

    @property
    def empty(self) -> list[int]:
        """Blocks for which no gradient was given."""
        return [block for block in range(len(self._left)) if block not in self._given]
