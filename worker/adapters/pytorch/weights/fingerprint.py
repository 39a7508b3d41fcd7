"""Detects changes to the values of tensors. PyTorch's version counter does not count writes through `tensor.data`.

A fingerprint is computed where its tensor is. On the CPU it is a digest. On another device it is one checksum per 4
KiB, which stays on the device and is computed for many tensors at once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

import numpy as np
import torch

from paramserver.common.checksum import digest
from paramserver.worker.device.arrays import bytes_of

Fingerprint: TypeAlias = bytes | torch.Tensor

ROW_WORDS = 1024
PIECE_WORDS = 4 << 20
"""The 32-bit words that are summed at once. Their temporary copies take three times their size."""


def fingerprint(tensor: torch.Tensor) -> Fingerprint:
    """A small value that changes with the tensor's bits."""
    if not tensor.is_cpu:
        return checksums([tensor])
    if tensor.dtype is torch.float32 and tensor.is_contiguous():
        return digest([tensor.detach().numpy().data])  # A view of the bytes costs more than hashing a small tensor.
    return digest([bytes_of(tensor).numpy().data])


def fingerprints(tensors: Mapping[str, torch.Tensor]) -> dict[str, Fingerprint]:
    """The fingerprint of each tensor. The host does not wait for a device."""
    found: dict[str, Fingerprint] = {}
    by_device: dict[torch.device, list[str]] = {}
    for name, tensor in tensors.items():
        if tensor.is_cpu:
            found[name] = fingerprint(tensor)
        else:
            by_device.setdefault(tensor.device, []).append(name)
    for names in by_device.values():
        own = [tensors[name] for name in names]
        found.update(zip(names, checksums(own).split(list(map(_rows, own))), strict=True))
    return found


def differing(known: Mapping[str, Fingerprint], tensors: Mapping[str, torch.Tensor]) -> list[str]:
    """The tensors that no longer have their known fingerprint. The host waits once per device. A tensor that was only
    moved to another device has not changed."""
    changed = set()
    by_device: dict[torch.device, list[str]] = {}
    for name, tensor in tensors.items():
        if isinstance(before := known[name], bytes):
            if before != fingerprint(tensor if tensor.is_cpu else tensor.detach().cpu()):
                changed.add(name)
        elif len(before) != _rows(tensor):
            changed.add(name)
        elif len(before):
            by_device.setdefault(tensor.device, []).append(name)
    for device, names in by_device.items():
        own = [tensors[name] for name in names]
        expected = torch.cat([known[name].to(device) for name in names])  # type: ignore[union-attr]
        unequal = (checksums(own) != expected).cpu().numpy()
        starts = np.cumsum([0, *map(_rows, own[:-1])])
        changed.update(names[at] for at in np.flatnonzero(np.logical_or.reduceat(unequal, starts)))
    return [name for name in tensors if name in changed] if changed else []


def was_moved(known: Fingerprint, tensor: torch.Tensor) -> bool:
    """Whether the fingerprint is of another device, which makes comparing it slow."""
    return not tensor.is_cpu if isinstance(known, bytes) else known.device != tensor.device


def checksums(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """One int64 per row of words: their weighted sum modulo 2 ** 64. Each tensor begins a new row."""
    factors = _factors(tensors[0].device)
    sums = [(rows * factors).sum(1) for rows in _pieces(tensors)]
    return sums[0] if len(sums) == 1 else torch.cat(sums)


def _rows(tensor: torch.Tensor) -> int:
    return -(-tensor.nbytes // (4 * ROW_WORDS))


def _factors(device: torch.device) -> torch.Tensor:
    """Odd pseudo-random numbers. They are computed for each use, because streams could not share a cached tensor."""
    mixed = torch.arange(1, ROW_WORDS + 1, device=device) * 0x2545F4914F6CDD1D
    return (mixed ^ (mixed >> 31)) * 0x5851F42D4C957F2D | 1


def _pieces(tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """The words of the tensors, as matrices of limited size."""
    zeros = torch.zeros(ROW_WORDS, dtype=torch.int32, device=tensors[0].device)
    parts: list[torch.Tensor] = []
    size = 0
    for tensor in tensors:
        for words in _words(tensor).split(PIECE_WORDS):
            if size + len(words) > PIECE_WORDS:
                yield torch.cat(parts).view(-1, ROW_WORDS)
                parts, size = [], 0
            padding = -len(words) % ROW_WORDS
            parts += (words, zeros[:padding]) if padding else (words,)
            size += len(words) + padding
    yield torch.cat(parts).view(-1, ROW_WORDS)


def _words(tensor: torch.Tensor) -> torch.Tensor:
    raw = bytes_of(tensor)
    if len(raw) % 4 or raw.storage_offset() % 4:
        raw = torch.cat([raw, raw.new_zeros(-len(raw) % 4)])
    return raw.view(torch.int32)
