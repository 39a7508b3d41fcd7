"""Splits a DiLoCo run's tensors into fragments, and opens one model on the servers for each fragment.

An existing run keeps its tensors and their names, even if an older release created it. A new run stores the buffers and
the parameters that require a gradient. For frozen parameters it stores only a digest, so that a worker with different
frozen values is rejected.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, SpecMismatch
from paramserver.model.fragments import FROZEN_PREFIX
from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.local_steps.replica import LocalModel, TensorEntry, TensorRole
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model

_WRAPPERS = frozenset({"module", "_orig_mod", "_checkpoint_wrapped_module"})
"""Name components that PyTorch's wrappers add. Older releases stored them as part of the tensor names."""


def existing_fragments(client: Client, name: str) -> list[ModelSpec]:
    """Return the specs of the run's initialized fragments, or an empty list if the run does not exist."""
    with contextlib.suppress(NotFound):
        return [one.spec for one in client.fragments(name) if one.open and one.spec.mode is Mode.ROUNDS]
    return []


def local_names(existing: Sequence[ModelSpec], entries: Mapping[str, TensorEntry]) -> dict[str, str] | None:
    """Map each tensor name of the run to this worker's name for it. Return None if the networks differ."""
    stored = [tensor for spec in existing for tensor in spec.tensors]
    names = {tensor.name: tensor.name for tensor in stored}
    if not names.keys() <= entries.keys():
        plain = {_plain(name): name for name in entries}
        names = {name: plain.get(_plain(name), "") for name in names}
    found = set(names.values())
    trained = {name for name, entry in entries.items() if entry.role is TensorRole.TRAINED}
    if len(found) < len(names) or not trained <= found <= entries.keys():
        return None
    fits = all(entries[names[tensor.name]].shape == tensor.shape for tensor in stored)
    return names if fits else None


def _plain(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def new_fragments(entries: Mapping[str, TensorEntry], count: int) -> list[list[TensorSpec]]:
    """Split the parameters, in order, into `count` fragments of similar size. The last one also gets the buffers."""
    specs = {role: list[TensorSpec]() for role in TensorRole}
    for name, entry in entries.items():
        specs[entry.role].append(
            TensorSpec(name, entry.shape, buffer=entry.role is TensorRole.BUFFER, aliases=entry.aliases)
        )
    trained = specs[TensorRole.TRAINED]
    if len(trained) < count:
        raise InvalidArgument(
            f"fragments {count}", f"expected at most {len(trained)}, the tensors that require a gradient"
        )
    parts: list[list[TensorSpec]] = [[]]
    left, size = sum(math.prod(tensor.shape) for tensor in trained), 0
    for position, tensor in enumerate(trained):
        parts[-1].append(tensor)
        size += tensor.elements
        missing = count - len(parts)
        if missing and (size >= left / (missing + 1) or len(trained) - position - 1 == missing):
            left, size = left - size, 0
            parts.append([])
    parts[-1] += specs[TensorRole.BUFFER]
    return parts


def frozen_mark(replica: LocalModel, frozen: Sequence[str]) -> str:
    """Return the digest of the frozen parameters (the mark), or an empty string if there are none.

    The run stores the mark as an alias of its first tensor. All processes of a process group must call this function.
    """
    parts = [part for name in sorted(frozen) for part in (_plain(name).encode(), replica.fingerprint(name))]
    return f"{FROZEN_PREFIX}{digest(parts).hex()}" if frozen else ""


def with_mark(tensors: Sequence[TensorSpec], mark: str) -> list[TensorSpec]:
    first, *rest = tensors
    return [replace(first, aliases=(*first.aliases, mark)) if mark else first, *rest]


def check_frozen(run: str, first: ModelSpec, mark: str, frozen: Sequence[str]) -> None:
    """Raise FailedPrecondition if the run was created with different frozen parameters."""
    stored = next((alias for alias in first.tensors[0].aliases if alias.startswith(FROZEN_PREFIX)), "")
    if stored and stored != mark:
        raise FailedPrecondition(
            f"the frozen parameters of this worker ({listed(frozen, ', ') or 'none'}) differ from those with which the "
            f"run {run!r} was created",
            "frozen parameters are not exchanged: load the same values, or set the same seed, on every worker",
        )


@contextlib.contextmanager
def explaining_frozen(run: str, mark: str, frozen: Sequence[str]) -> Iterator[None]:
    """Turn a SpecMismatch into the error of `check_frozen` if the frozen parameters differ.

    Another worker may have created the run just after this worker looked for it. If the two workers have different
    frozen parameters, opening the model fails with SpecMismatch, because the digest of those parameters is part of the
    spec.
    """
    try:
        yield
    except SpecMismatch as mismatch:
        found, asked = mismatch.found, mismatch.asked
        if found and asked and [one.name for one in found.tensors] == [one.name for one in asked.tensors]:
            check_frozen(run, found, mark, frozen)
        raise


def open_model(
    client: Client, name: str, tensors: Sequence[TensorSpec], outer: OptimizerSpec, initial: Any, **options: Any
) -> Model:
    """Open or create one fragment. Buffers and aliases need a model with parameter groups."""
    if any(tensor.buffer or tensor.aliases for tensor in tensors):
        options["param_groups"] = (outer,)
    return client.model(name, tensors, optimizer=outer, initial=initial, **options)
