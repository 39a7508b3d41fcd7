"""Moves values between the tensors of a DDP or FSDP2 module and the shares of its processes.

The elements of each tensor are divided among the processes in two independent ways:

- A process *holds* the elements that PyTorch stores in it. With DDP it holds the complete tensor, and with FSDP2 it
  holds a range of rows.
- A process *owns* the elements that it exchanges with the servers. These elements are its *share* of the model, and
  follow the boundaries of the servers' blocks. The owned elements of one tensor are the process's *part* of it.

For example, FSDP2 splits a tensor of 100 elements so that process 0 holds 0-49 and process 1 holds 50-99. If process 0
owns 0-63, then process 1 sends the gradients of 50-63 to process 0, and later gets the new weights of those elements
back.

All-to-all calls move the values, in windows of a few megabytes. A tensor that is sharded along a dimension other than
the first is assembled in full beforehand.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy.typing as npt
import torch

from paramserver.worker.adapters.pytorch.common.module_tensors import ModuleTensors
from paramserver.worker.adapters.pytorch.common.process_group import (
    TorchGroup,
    assembled,
    is_sharded,
    local_part,
    region,
    set_local_part,
)
from paramserver.worker.adapters.shares.share import Share

WINDOW_ELEMENTS = 1 << 21


class _Segment(NamedTuple):
    """A range of one tensor's elements that has a single owner and a single set of holders, within one block."""

    name: str
    size: int
    owner: int
    holders: tuple[int, ...]
    in_part: slice
    """The position of the elements in this process's part of the tensor. It is valid only if this process owns them."""
    in_held: slice
    """The position of the elements in the flattened local tensor. It is valid only if this process holds them."""


class ShareExchange:
    """Copies between the module's tensors and the shares.

    The methods make collective calls, so all processes must call them with the same names in the same order.
    """

    def __init__(
        self, group: TorchGroup, tensors: ModuleTensors, share: Share, names: Mapping[str, str] | None = None
    ) -> None:
        """Work out which process owns and holds each element.

        `names` maps each tensor's name on the servers to its name in the module, if the two differ. All methods take
        the names in the module.
        """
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
        """Fill this process's parts from the tensors, or from their gradients. All parts must have the same dtype.

        If a replicated tensor differs between processes, the value of the first process that holds it is used. A
        replicated gradient must be equal in all processes that hold it.
        """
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
        tensor: Any = self._tensors[name]
        values = tensor.grad if gradient else tensor.detach()
        if name in self._assembled:
            return assembled(values).reshape(-1)
        if is_sharded(values) and values.placements != tensor.placements:
            values = values.redistribute(placements=tensor.placements)
        return local_part(values).to_dense().reshape(-1)

    @torch.no_grad()
    def write(self, parts: Mapping[str, npt.NDArray[Any]]) -> None:
        """Set the tensors in place in all processes. Each process passes its own parts, as float32."""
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
        """Send each source to its process, and fill each target from its process.

        `sources` and `targets` are pairs of a process index and a tensor. The values are packed on their own device, so
        that a window is copied between host and device at most once in each direction.
        """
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
    """Return a writable view of the tensor's local values.

    A buffer is written through `.data`, which leaves its version counter unchanged. Otherwise, a pending backward pass
    that has saved the buffer would raise an error.
    """
    return local_part(tensor).detach() if isinstance(tensor, torch.nn.Parameter) else local_part(tensor).data


def _rows_held(tensor: torch.Tensor) -> tuple[int, int] | None:
    """Return the start and stop of the flat range that this process holds, or None if it is not contiguous."""
    if not is_sharded(tensor) or not tensor.dim():
        return 0, tensor.numel()
    if any(getattr(one, "dim", 0) for one in tensor.placements):
        return None
    start, size = region(tensor.shape, tensor.device_mesh, tensor.placements)
    row = tensor.numel() // tensor.shape[0]
    return start[0] * row, (start[0] + size[0]) * row
