"""Verifies the frozen parameters that the servers do not store (`store_frozen=False`).

All ranks must have the same values for these parameters. The model's spec therefore contains a *mark* for each one,
which is a digest of its name, shape and values. The marks are stored as aliases (additional names) of the model's first
tensor. Each rank compares its own marks with the stored marks once, when it opens the model.

By default, the servers do store frozen parameters. When an optimizer is created, a frozen base model cannot be told
from an EMA teacher, a layer that is unfrozen later or an unseeded layer, and those rely on the servers' copy.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.fragments import FROZEN_PREFIX, names_of
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.worker.api.client.client import Client
from paramserver.worker.device.arrays import bytes_of


def local_names(client: Client, model: str, frozen: Sequence[str], store: bool, timeout: float | None) -> list[str]:
    """Return the frozen parameters that stay on the workers. For an existing model, `store` is ignored."""
    with contextlib.suppress(NotFound):
        if frozen and (described := client.describe(model, timeout=timeout)).open:
            stored = {tensor.name for tensor in described.spec.tensors}
            return [name for name in frozen if name not in stored] if _marks_in(described.spec) else []
    return [] if store else list(frozen)


def has_any(client: Client, model: str, tensors: Mapping[str, torch.Tensor], timeout: float | None) -> bool:
    """Return whether an existing model has one of these tensors under this name, either stored or as a mark."""
    try:
        spec = client.describe(model, timeout=timeout).spec
    except NotFound:
        return False
    if any(name in tensors for one in spec.tensors for name in names_of(one)):
        return True
    marks = _marks_in(spec)
    return bool(marks) and any(mark(*one) in marks for one in tensors.items())


def mark(name: str, tensor: torch.Tensor) -> str:
    """Return the mark that identifies this frozen parameter and its values."""
    raw = bytes_of(tensor.detach().cpu()).numpy()
    return FROZEN_PREFIX + digest([f"{name} {tuple(tensor.shape)}".encode(), raw.data])[:8].hex()


def tensors_for(own: Sequence[TensorSpec], marks: Mapping[str, str], found: ModelSpec | None) -> list[TensorSpec]:
    """Return the tensor specs with which to open the model, including the marks.

    `own` lists the specs of this rank's module, and `found` is the spec of the existing model, if known. If both have
    the same tensors, the result uses the existing model's order. The two orders can differ, because the stored order
    depends on which parameters were frozen when the model was created.

    Raises:
        FailedPrecondition: The existing model was created with different frozen parameters.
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
