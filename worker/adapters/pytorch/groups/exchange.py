"""Moves values between the tensors of a distributed module and the shares of its processes.

A process *holds* a contiguous range of each tensor: all of a replicated one, and some rows of one that FSDP2 shards.
Its share consists of other ranges, which follow from the servers' blocks. An all-to-all call converts between the two,
one window of a few megabytes at a time. A tensor that is sharded along another dimension is assembled first.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy.typing as npt
import torch

from paramserver.worker.adapters.pytorch.module_tensors import ModuleTensors
from paramserver.worker.adapters.pytorch.process_group import (
    TorchGroup,
    assembled,
    is_sharded,
    local_part,
    set_local_part,
)
from paramserver.worker.shares.share import Share

WINDOW_ELEMENTS = 1 << 21


class _Segment(NamedTuple):
    """Elements of one tensor that are in one block, and that the same processes hold."""

    name: str
    size: int
    owner: int
    holders: tuple[int, ...]
    in_part: slice
    """Where this process has them if it is the owner."""
    in_held: slice
    """Where it has them if it is a holder."""


class ShareExchange:
    """All processes make the same calls, with the same names in the same order."""

    def __init__(
        self, group: TorchGroup, tensors: ModuleTensors, share: Share, names: Mapping[str, str] | None = None
    ) -> None:
        """`names` maps the names on the servers to the module's, if they differ. All methods take the module's."""
        self._group, self._tensors, self._share = group, tensors, share
        names = names or {name: name for name in share.places}
        rows = {name: _rows_held(tensors[name]) for name in names.values()}
        self._assembled = {name for name, held in rows.items() if held is None}
        everyone = group.collect(lambda: [rows[name] or (0, tensors[name].numel()) for name in rows])
        self._segments = {
            name: list(self._cut(name, share.pieces(stored), [one[at] for one in everyone]))
            for at, (stored, name) in enumerate(names.items())
        }

    def _cut(
        self, name: str, pieces: Iterable[tuple[int, int, int]], held: list[tuple[int, int]]
    ) -> Iterator[_Segment]:
        edges, first, filled = sorted({edge for one in held for edge in one}), held[self._group.index][0], 0
        for owner, begin, end in pieces:
            for start, stop in itertools.pairwise([begin, *(edge for edge in edges if begin < edge < end), end]):
                holders = tuple(index for index, (low, high) in enumerate(held) if low <= start < high)
                size = stop - start
                yield _Segment(
                    name, size, owner, holders, slice(filled, filled + size), slice(start - first, stop - first)
                )
                filled += size * (owner == self._group.index)

    def part_size(self, name: str) -> int:
        return sum(one.size for one in self._segments[name] if one.owner == self._group.index)

    def _windows(self, names: Iterable[str]) -> Iterator[list[_Segment]]:
        window, size = [], 0
        for segment in itertools.chain.from_iterable(map(self._segments.__getitem__, names)):
            window.append(segment)
            if (size := size + segment.size) >= WINDOW_ELEMENTS:
                yield window
                window, size = [], 0
        if window:
            yield window

    @torch.no_grad()
    def read(self, parts: Mapping[str, npt.NDArray[Any]], *, gradients: bool = False) -> None:
        """Fill this process's parts, which have one type, with the tensors or their gradients. Where replicas of a
        tensor differ, the first one counts. The replicas of a gradient must be equal."""
        index, flats = self._group.index, dict[str, torch.Tensor]()

        def sender(one: _Segment) -> int:
            equal = gradients or one.name in self._assembled
            return one.owner if equal and one.owner in one.holders else one.holders[0]

        for window in self._windows(parts):
            names = dict.fromkeys(one.name for one in window)
            flats = {name: flats[name] if name in flats else self._flat(name, gradients) for name in names}
            self._move(
                [(one.owner, flats[one.name][one.in_held]) for one in window if sender(one) == index],
                [(sender(one), torch.from_numpy(parts[one.name][one.in_part])) for one in window if one.owner == index],
                torch.from_numpy(parts[window[0].name]).dtype,
                crosses=any(sender(one) != one.owner for one in window),
            )

    def _flat(self, name: str, gradient: bool) -> torch.Tensor:
        tensor = self._tensors[name]
        values = tensor.grad if gradient else tensor.detach()
        if name in self._assembled:
            return assembled(values).reshape(-1)
        if is_sharded(values) and values.placements != tensor.placements:
            values = values.redistribute(placements=tensor.placements)
        return local_part(values).to_dense().reshape(-1)

    @torch.no_grad()
    def write(self, parts: Mapping[str, npt.NDArray[Any]]) -> None:
        """Set the tensors in all processes, in place, to the float32 parts that each process passes."""
        if len(self._share.owners) == 1:
            for name, part in parts.items():
                tensor = self._tensors[name]
                self._group.scatter(tensor, torch.from_numpy(part).view(tensor.shape) if self._group.leads else None)
            return
        index, flats = self._group.index, dict[str, torch.Tensor]()
        for window in self._windows(parts):
            flats |= {one.name: self._target(one.name) for one in window if one.name not in flats}
            own = [(one, torch.from_numpy(parts[one.name][one.in_part])) for one in window if one.owner == index]
            self._move(
                [(holder, values) for one, values in own for holder in one.holders],
                [(one.owner, flats[one.name][one.in_held]) for one in window if index in one.holders],
                torch.float32,
                crosses=any(one.holders != (one.owner,) for one in window),
            )
            for name in (one.name for one in window if one is self._segments[one.name][-1]):
                self._finish(name, flats.pop(name))

    def _in_place(self, name: str) -> bool:
        return name not in self._assembled and local_part(self._tensors[name]).is_contiguous()

    def _target(self, name: str) -> torch.Tensor:
        tensor = self._tensors[name]
        local = _writable(tensor)
        if self._in_place(name):
            return local.view(-1)
        return local.new_empty(tensor.numel() if name in self._assembled else local.numel())

    def _finish(self, name: str, flat: torch.Tensor) -> None:
        tensor = self._tensors[name]
        if name in self._assembled:
            set_local_part(tensor, flat.view(tensor.shape))
        elif not self._in_place(name):
            _writable(tensor).copy_(flat.view(local_part(tensor).shape))

    def _move(
        self,
        sources: list[tuple[int, torch.Tensor]],
        targets: list[tuple[int, torch.Tensor]],
        dtype: torch.dtype,
        *,
        crosses: bool,
    ) -> None:
        """Send each source to its process, and fill each target from its process. The values are packed on the device
        that they are on, so that a window is copied between host and device at most once in each direction."""
        sources, targets = (sorted(pairs, key=lambda pair: pair[0]) for pairs in (sources, targets))
        sent, received = ([values.numel() for _, values in pairs] for pairs in (sources, targets))
        packed = torch.empty(sum(sent), dtype=dtype, device=sources[0][1].device if sources else "cpu")
        for piece, (_, values) in zip(packed.split(sent), sources, strict=False):
            piece.copy_(values)
        if crosses:
            packed = self._group.all_to_all(packed, self._by_process(sources), self._by_process(targets))
        if targets:
            for piece, (_, values) in zip(packed.to(targets[0][1].device).split(received), targets, strict=True):
                values.copy_(piece)

    def _by_process(self, pairs: list[tuple[int, torch.Tensor]]) -> list[int]:
        sizes = [0] * self._group.size
        for index, values in pairs:
            sizes[index] += values.numel()
        return sizes


def _writable(tensor: torch.Tensor) -> torch.Tensor:
    """A write to a buffer must not be counted, because a backward pass that is still to come may have saved it."""
    return local_part(tensor).detach() if isinstance(tensor, torch.nn.Parameter) else local_part(tensor).data


def _rows_held(tensor: torch.Tensor) -> tuple[int, int] | None:
    """The start and the stop of the elements that this process holds. None if they are not contiguous."""
    if not is_sharded(tensor) or not tensor.dim():
        return 0, tensor.numel()
    mesh, start, stop = tensor.device_mesh, 0, tensor.shape[0]
    for placement, parts, part in zip(tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True):
        if placement.is_shard():
            if placement.dim:
                return None
            size = -(-(stop - start) // parts)
            start, stop = min(start + part * size, stop), min(start + (part + 1) * size, stop)
    row = tensor.numel() // tensor.shape[0]
    return start * row, stop * row
