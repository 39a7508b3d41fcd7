"""The `torch.distributed` backend "paramserver". See docs/adr/0049-collectives-are-named-by-their-place.md."""

from __future__ import annotations

import importlib

import torch.distributed as dist

from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.errors import FailedPrecondition

NAME = "paramserver"


def register() -> None:
    """Make the backend known to PyTorch, unless this build has no `torch.distributed`."""
    if dist.is_available():
        importlib.import_module(f"{__name__}.backend").register()


def is_active() -> bool:
    """Whether the default process group uses this backend."""
    return bool(dist.is_available() and dist.is_initialized() and dist.get_backend() == NAME)


def report(model: Model, event: str, number: int = 0) -> None:
    """Report an event of the training loop to the backend, if it is in use. `model_steps.observers` lists them."""
    if is_active():
        steps_of(model).report(event, number)


def unsupported(what: str) -> FailedPrecondition:
    return FailedPrecondition(
        f'{what} is not supported by the "paramserver" backend of torch.distributed, which serves only small '
        "collectives of all ranks",
        "let DistributedOptimizer average the gradients of a plain module; or use the gloo or NCCL backend with "
        "`paramserver launch --process-group`",
    )
