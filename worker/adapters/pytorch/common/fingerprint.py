"""Computes fingerprints, which are checksums that reveal whether a tensor's values have changed.

PyTorch's version counter is not enough for this, because it does not count writes through `tensor.data`.

A fingerprint is computed on the tensor's own device. On the CPU it is a single digest. On an accelerator it is a tensor
with one checksum per 4 KiB of data. These checksums stay on the device, and are computed for many tensors at once.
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
"""The number of 32-bit words that are summed at once. The temporary copies need three times as much memory."""


def fingerprint(tensor: torch.Tensor) -> Fingerprint:
    """Return a small value that changes when the tensor's bits change."""
    if not tensor.is_cpu:
        return checksums([tensor])
    if tensor.dtype is torch.float32 and tensor.is_contiguous():
        # Hash the array directly, because for a small tensor a byte view takes longer than the hash itself.
        return digest([tensor.detach().numpy().data])
    return digest([bytes_of(tensor).numpy().data])


def fingerprints(tensors: Mapping[str, torch.Tensor]) -> dict[str, Fingerprint]:
    """Return the fingerprint of each tensor, without synchronizing with any device."""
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
    """Return the names of the tensors that no longer match their `known` fingerprints.

    This synchronizes once with each device. Moving a tensor to another device does not count as a change.
    """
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
    """Return whether the fingerprint was computed on a different device, which makes comparisons slow."""
    return not tensor.is_cpu if isinstance(known, bytes) else known.device != tensor.device


def checksums(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one int64 checksum per row of `ROW_WORDS` 32-bit words. Each tensor starts a new row.

    A checksum is the weighted sum of the row's words, modulo 2 ** 64.
    """
    factors = _factors(tensors[0].device)
    sums = [(rows * factors).sum(1) for rows in _pieces(tensors)]
    return sums[0] if len(sums) == 1 else torch.cat(sums)


def _rows(tensor: torch.Tensor) -> int:
    return -(-tensor.nbytes // (4 * ROW_WORDS))


def _factors(device: torch.device) -> torch.Tensor:
    """Return the checksum weights, which are odd pseudo-random numbers.

    They are recomputed on every call, because different streams could not safely share a cached tensor.
    """
    mixed = torch.arange(1, ROW_WORDS + 1, device=device) * 0x2545F4914F6CDD1D
    return (mixed ^ (mixed >> 31)) * 0x5851F42D4C957F2D | 1


def _pieces(tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the tensors' words as zero-padded matrices with `ROW_WORDS` columns and at most `PIECE_WORDS` words."""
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
