"""Implements the "paramserver" backend of `torch.distributed`, which lets one rank restart while the others continue.

The servers store the inputs of every collective call, so a restarted rank that repeats a call gets the original result.

- `backend`: The process group that PyTorch calls.
- `exchange`: Sends the tensors of a call through the servers.
- `places`: Gives each call a key that stays the same after a restart.

gloo and NCCL match calls by their order, which no longer holds when one rank restarts and skips most of its loop. A
counter in the tracked state would not cover the code that runs before that state is restored. The call stack alone
cannot name a call either, because ranks may reach one barrier from different branches.
"""

from __future__ import annotations

import importlib

import torch.distributed as dist

from paramserver.errors import FailedPrecondition
from paramserver.worker.api.model.model import Model, steps_of

NAME = "paramserver"


def register() -> None:
    """Register the backend with PyTorch, unless this build of PyTorch has no `torch.distributed`."""
    if dist.is_available():
        importlib.import_module(f"{__name__}.backend").register()


def is_active() -> bool:
    """Return whether the default process group uses this backend."""
    return bool(dist.is_available() and dist.is_initialized() and dist.get_backend() == NAME)


def report(model: Model, event: str, number: int = 0) -> None:
    """Pass an event of the training loop to the backend, if it is active. `api/model/loop.py` lists the events."""
    if is_active():
        steps_of(model).report(event, number)


def unsupported(what: str) -> FailedPrecondition:
    return FailedPrecondition(
        f'{what} is not supported by the "paramserver" backend of torch.distributed, which serves only small '
        "collectives of all ranks",
        "let DistributedOptimizer average the gradients of a plain module; or use the gloo or NCCL backend with "
        "`paramserver launch --process-group`",
    )
