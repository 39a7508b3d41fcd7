"""Detects changes to a tensor's values. PyTorch's version counter does not count writes through `tensor.data`."""

from __future__ import annotations

from typing import TypeAlias

import torch

from paramserver.wire.checksum import digest

Fingerprint: TypeAlias = bytes | torch.Tensor
_COLUMNS = 1024


def fingerprint(tensor: torch.Tensor) -> Fingerprint:
    """A small value that changes with the tensor's bits. It is computed on the tensor's device."""
    if tensor.dtype is torch.float32 and tensor.is_cpu and tensor.is_contiguous():
        return digest([tensor.detach().numpy().data])  # The views below cost more than hashing a small tensor.
    raw = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    return digest([raw.numpy().data]) if raw.is_cpu else checksums(raw)


def checksums(raw: torch.Tensor) -> torch.Tensor:
    """The integer sums of the rows and columns of the bytes, and the bytes left over. The host does not wait."""
    aligned = raw if raw.storage_offset() % 4 == 0 else raw.clone()
    end = raw.numel() - raw.numel() % (4 * _COLUMNS)
    words = aligned[:end].view(torch.int32).view(-1, _COLUMNS)
    return torch.cat([words.sum(0), words.sum(1), aligned[end:].long()])


def same(one: Fingerprint, other: Fingerprint) -> bool:
    if isinstance(one, bytes) or isinstance(other, bytes):
        return type(one) is type(other) and one == other
    return one.device == other.device and torch.equal(one, other)
