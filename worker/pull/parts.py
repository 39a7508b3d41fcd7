"""Maps a subset of a model's tensors to the blocks that contain them.

Blocks are always sent in full, so they may also cover tensors that the caller did not name. Those elements are set to
zero in a gradient and ignored in weights.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.layout import Layout
from paramserver.numerics.types import Flat


@dataclass(frozen=True, slots=True)
class Part:
    """A subset of a model's tensors.

    Attributes:
        names: The names of the tensors, in the model's order.
        blocks: The blocks that contain these tensors.
        spans: The slices of the flat buffer that those blocks cover, in ascending order.
        gaps: The slices within `spans` that belong to other tensors.
    """

    names: tuple[str, ...]
    blocks: frozenset[int]
    spans: tuple[slice, ...]
    gaps: tuple[slice, ...]
    others: frozenset[int] = frozenset()
    """The positions of all other tensors of the model."""

    def clear_gaps(self, flat: Flat) -> None:
        for gap in self.gaps:
            flat[gap] = 0


class Parts:
    """Builds `Part` objects for one model. It caches the last result, because calls often name the same tensors."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._positions: dict[str, int] = {}
        self._last: tuple[frozenset[str], Part] | None = None

    def of(self, names: Iterable[str]) -> Part:
        """Return the subset with these names. Raises InvalidArgument if `names` is empty or has an unknown name."""
        if isinstance(names, str):
            raise InvalidArgument(f"tensors {names!r}", "expected a list of names, not one string")
        wanted = frozenset(names)
        if self._last is not None and self._last[0] == wanted:
            return self._last[1]
        if not self._positions:
            self._positions = {tensor.name: at for at, tensor in enumerate(self._layout.spec.tensors)}
        unknown = sorted(str(name) for name in wanted if name not in self._positions)
        if unknown:
            raise InvalidArgument(
                listed(f"tensor {name!r}: expected one of the model, received an unknown one" for name in unknown)
            )
        if not wanted:
            raise InvalidArgument("tensors: none", "expected at least one name")
        part = self._part(sorted(self._positions[name] for name in wanted))
        self._last = (wanted, part)
        return part

    def _part(self, positions: list[int]) -> Part:
        layout = self._layout
        places = [layout.tensor_slice(position) for position in positions]
        blocks = {block for place in places for block in layout.blocks_of(place)}
        spans = _joined(layout.block_slice(block) for block in sorted(blocks))
        covered = _joined(places)
        gaps: list[slice] = []
        for span in spans:
            at = span.start
            for place in covered:
                if place.stop > at and place.start < span.stop:
                    if place.start > at:
                        gaps.append(slice(at, place.start))
                    at = place.stop
            if at < span.stop:
                gaps.append(slice(at, span.stop))
        names = tuple(layout.spec.tensors[position].name for position in positions)
        others = frozenset(range(len(layout.spec.tensors))).difference(positions)
        return Part(names, frozenset(blocks), tuple(spans), tuple(gaps), others)


def _joined(pieces: Iterable[slice]) -> list[slice]:
    """Merge the adjacent slices of an ascending sequence."""
    joined: list[slice] = []
    for piece in pieces:
        if joined and joined[-1].stop == piece.start:
            joined[-1] = slice(joined[-1].start, piece.stop)
        else:
            joined.append(piece)
    return joined
