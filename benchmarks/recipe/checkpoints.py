"""Checkpoints for the DDP baseline: complete, atomic and fsynced."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.recipe.workload import first_epoch

NAME = "checkpoint.pt"


def save(directory: Path, step: int, shared: dict[str, Any], loader: Any) -> None:
    """Rank 0 writes the shared objects once, with every rank's loader and random state. All ranks must call this."""
    ranks = [None] * dist.get_world_size() if dist.get_rank() == 0 else None
    dist.gather_object({"loader": loader.state_dict(), "random": torch.get_rng_state()}, ranks)
    if ranks is None:
        return
    temporary = directory / f"{NAME}.tmp"
    with temporary.open("wb") as file:
        torch.save({"step": step, "ranks": ranks} | {name: one.state_dict() for name, one in shared.items()}, file)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(directory / NAME)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def load(directory: Path, shared: dict[str, Any], loader: Any) -> int:
    """Restore the checkpoint if there is one, and return the next step."""
    if not (directory / NAME).exists():
        return 0
    state = torch.load(directory / NAME)
    for name, one in shared.items():
        one.load_state_dict(state[name])
    restore_rank(state["ranks"][dist.get_rank()], state["step"], loader)
    return state["step"]


def restore_rank(own: dict[str, Any], step: int, loader: Any) -> None:
    loader.load_state_dict(own["loader"])
    loader.sampler.set_epoch(first_epoch(loader, step))
    loader.state_dict()  # creates the iterator, which draws a random number, before the random state is restored
    torch.set_rng_state(own["random"])
