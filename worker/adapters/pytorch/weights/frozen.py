"""Frozen parameters that are not stored on the servers (`store_frozen=False`).

The model records a digest of each one in its spec, as aliases of its first tensor. Every rank compares its own digests
with these once, when it opens the model.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch

from paramserver.common.checksum import digest
from paramserver.model.runs import FROZEN_PREFIX, names_of
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.worker.api.client import Client
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.errors import FailedPrecondition, NotFound


def local_names(client: Client, model: str, frozen: Sequence[str], store: bool, timeout: float | None) -> list[str]:
    """The frozen parameters that stay on the workers. An existing model keeps the choice that it was created with."""
    with contextlib.suppress(NotFound):
        if frozen and (described := client.describe(model, timeout=timeout)).open:
            stored = {tensor.name for tensor in described.spec.tensors}
            return [name for name in frozen if name not in stored] if _marks_in(described.spec) else []
    return [] if store else list(frozen)


def mark(name: str, tensor: torch.Tensor) -> str:
    """The alias that records a frozen parameter."""
    raw = bytes_of(tensor.detach().cpu()).numpy()
    return FROZEN_PREFIX + digest([f"{name} {tuple(tensor.shape)}".encode(), raw.data])[:8].hex()


def tensors_for(own: Sequence[TensorSpec], marks: Mapping[str, str], found: ModelSpec | None) -> list[TensorSpec]:
    """The tensors to open a model with. If `found` has the same ones, they keep its order, which depends on what was
    frozen when it was created.

    Raises:
        FailedPrecondition: `found` was created with other frozen parameters.
    """
    if found is not None and set(own) == {replace(one, aliases=tuple(names_of(one)[1:])) for one in found.tensors}:
        _check_marks(marks, found)
        return list(found.tensors)
    return [replace(own[0], aliases=(*own[0].aliases, *marks.values())), *own[1:]] if marks else list(own)


def _marks_in(spec: ModelSpec) -> set[str]:
    return {alias for tensor in spec.tensors for alias in tensor.aliases if alias.startswith(FROZEN_PREFIX)}


def _check_marks(marks: Mapping[str, str], found: ModelSpec) -> None:
    stored = _marks_in(found)
    if different := [name for name, one in marks.items() if one not in stored]:
        raise FailedPrecondition(
            f"frozen parameter {_first_of(different)} differs from the one that model {found.name!r} was created with",
            "with store_frozen=False, every worker must load the same values in the same type, or set the same seed",
        )
    if len(stored) > len(marks):
        raise FailedPrecondition(
            f"model {found.name!r} was created with {len(stored)} frozen parameters that it does not store, but this "
            f"module has {len(marks)}",
            "pass the same module on every worker, or use a new model name",
        )


def not_stored_error(names: Sequence[str], what: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"frozen parameter {_first_of(names)} was {what}, but the model does not store it; nothing was applied",
        "load frozen weights before you create the optimizer; to change or train them later, create a new model with "
        "store_frozen=True",
    )


def _first_of(names: Sequence[str]) -> str:
    return repr(names[0]) + (f" (and {len(names) - 1} more)" if len(names) > 1 else "")
