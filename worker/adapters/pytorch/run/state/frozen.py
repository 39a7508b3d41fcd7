"""Chooses the frozen parameters that a run stores. The script must give the others the same values at every start."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch

from paramserver.worker.adapters.pytorch.common.process_group import local_part

SPARE_BYTES = 4 << 20
"""Stored frozen parameters may take this much more than the trained ones."""
_SMALL_BYTES = 1 << 20
_SAMPLE = 1 << 20


def worth_storing(frozen: Mapping[str, torch.Tensor], trained: Collection[torch.Tensor]) -> set[str]:
    """Return all names if the parameters are small, like a target network. Otherwise, leave out a pretrained base.

    A copy of a trained layer, such as the original head of a LoRA model, and an unseeded random layer are stored.
    """
    room = sum(one.nbytes for one in trained) + SPARE_BYTES
    if sum(one.nbytes for one in frozen.values()) <= room:
        return set(frozen)
    shapes, chosen, spare = {one.shape for one in trained}, set(), SPARE_BYTES
    for name, one in sorted(frozen.items(), key=lambda item: item[1].nbytes):
        if one.shape in shapes and one.nbytes <= room:
            room -= one.nbytes
        elif one.nbytes <= min(_SMALL_BYTES, spare):
            spare -= one.nbytes
        elif torch.initial_seed() < 1 << 32 or not _is_noise(one):  # PyTorch's own choice of a seed has 64 bits.
            continue
        chosen.add(name)
    return chosen


def _is_noise(tensor: torch.Tensor) -> bool:
    """Return whether the values have the kurtosis of a uniform or a normal distribution. Trained ones have more."""
    values = local_part(tensor).detach().flatten()[:_SAMPLE]
    if not values.is_floating_point() or values.is_meta or len(values) < 1 << 14:
        return False
    squares = values.float().square()
    kurtosis = float(squares.square().mean() / squares.mean().square())
    return min(abs(kurtosis - 1.8), abs(kurtosis - 3)) < 25 / len(values) ** 0.5
