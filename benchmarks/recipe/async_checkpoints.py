"""Checkpoints with `torch.distributed.checkpoint.async_save`, at its default settings (one thread, fsync)."""

from __future__ import annotations

import pickle
import shutil
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from benchmarks.recipe.checkpoints import restore_rank


def _complete(directory: Path) -> list[int]:
    """Return the steps of the complete checkpoints. PyTorch writes a checkpoint's metadata last."""
    return sorted(int(one.parent.name) for one in directory.glob("dcp/*/.metadata"))


def _state(shared: dict[str, Any], own: Any) -> dict[str, Any]:
    net, optimizer, scheduler = shared.values()
    weights, moments = get_state_dict(net, optimizer)
    return {"net": weights, "optimizer": moments, f"rank{dist.get_rank()}": pickle.dumps((scheduler.state_dict(), own))}


class AsyncCheckpoints:
    def __init__(self) -> None:
        self._group = dist.new_group(backend="gloo")  # The background thread must not use the group of the training.
        self._pending: Any = None

    def save(self, directory: Path, step: int, shared: dict[str, Any], loader: Any) -> None:
        if self._pending is not None:
            self._pending.result()
        for old in _complete(directory)[:-1] if dist.get_rank() == 0 else ():
            shutil.rmtree(directory / f"dcp/{old}")
        state = _state(shared, {"loader": loader.state_dict(), "random": torch.get_rng_state()})
        self._pending = dcp.async_save(state, checkpoint_id=directory / f"dcp/{step}", process_group=self._group)

    def load(self, directory: Path, shared: dict[str, Any], loader: Any) -> int:
        """Restore the newest checkpoint if there is one, and return the next step."""
        if not (steps := _complete(directory)):
            return 0
        (net, optimizer, scheduler), state = shared.values(), _state(shared, None)
        dcp.load(state, checkpoint_id=directory / f"dcp/{steps[-1]}")
        set_state_dict(net, optimizer, model_state_dict=state["net"], optim_state_dict=state["optimizer"])
        schedule, own = pickle.loads(state[f"rank{dist.get_rank()}"])
        scheduler.load_state_dict(schedule)
        restore_rank(own, steps[-1], loader)
        return steps[-1]
