"""Handles parameters that the script changed outside `step()`, usually with `load_state_dict`.

There are three cases:

- If the model has not made a step yet, the new values become its initial weights.
- A restarted script may load those initial weights again. This module recognizes the weights by their stored digests.
  Training then resumes from the servers' weights.
- Any other change is an error, because the next step would overwrite it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.spec import Mode
from paramserver.wire.records import Record
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.api.client.client import Client, budget_of
from paramserver.worker.api.model.gather import gather_once
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.checkpoint.contents import STEP_MAX, Checkpoint, initial_scalars
from paramserver.worker.cluster.catalogue import Description

LOADED = "loaded"
"""The key of a record that the servers store with the model. The record holds the digests of the loaded weights."""
_POLL_S = 0.05


def changed_error(names: list[str], step: int) -> FailedPrecondition:
    several = f" (and {len(names) - 1} more)" if len(names) > 1 else ""
    return FailedPrecondition(
        f"parameter {names[0]!r}{several} was changed outside step(), and the servers' weights of step {step} would "
        "overwrite the change; nothing was applied",
        "load weights before you create the optimizer, or use a new model name to start from them; "
        "optimizer.broadcast_parameters() undoes the change; update_on='workers' allows changes such as clamping",
    )


def were_loaded_before(model: Model, weights: ModuleWeights, names: list[str], timeout: float | None) -> bool:
    """Return whether these parameters hold the weights that were loaded before the model's first step.

    Parameters that were merely converted to another dtype are ignored.
    """
    if not (names := [name for name in names if not weights.was_converted(name)]):
        return True
    record, _ = steps_of(model).get_record(STEP_MAX, LOADED, 0, timeout)
    return record is not None and all(digest_of(*one) in record.value for one in weights.values(names).items())


def digest_of(name: str, values: npt.NDArray[np.float32]) -> bytes:
    return digest([name.encode(), np.ascontiguousarray(values).reshape(-1).data.cast("B")])


def make_initial(client: Client, model: Model, weights: ModuleWeights, timeout: float | None) -> None:
    """Make the module's weights the initial weights of a model that has not made a step.

    Every rank must call this. The lowest rank uploads its weights, and each rank then compares them with its own.

    Raises:
        FailedPrecondition: The ranks have loaded different weights.
    """
    loader = replace_once(
        client, model, lambda: _load(model, _checkpoint(model, weights.values(), 0), timeout), timeout
    )
    # Read through a separate handle, so that the weights arrive as float32 regardless of this rank's codec.
    with client.model(model.name, timeout=timeout) as reader:
        stored = reader.pull(version=0, timeout=timeout)
    for name, own in weights.values(weights.parameters).items():
        if not np.array_equal(own, stored[name], equal_nan=True):
            raise different(f"rank {model.rank} has loaded different values for {name!r} than rank {loader}")


def replace_once(client: Client, model: Model, load: Callable[[], Description], timeout: float | None) -> int | None:
    """Replace the model by calling `load` on the lowest rank, and reopen it on every rank. Return the lowest rank."""
    steps = steps_of(model)
    current = steps.description
    described = client.describe(model.name, timeout=timeout)
    held = [one.rank for one in described.ranks if one.held]
    loader = min(held, default=model.rank) if model.spec.mode is Mode.ELASTIC else 0
    if described.model == current.model and model.rank == loader:
        described = load()
    budget = budget_of(client, timeout, "loading weights")
    while described.model == current.model:
        if budget.expired:
            raise different(
                f"rank {model.rank} changed its parameters before the first step, but rank {loader} did not"
            )
        time.sleep(_POLL_S)
        described = client.describe(model.name, timeout=timeout)
    steps.reopen(described, timeout)
    return loader


def different(cause: str) -> FailedPrecondition:
    return FailedPrecondition(cause, "load the same weights on every rank, or load them before creating the optimizer")


def first_step(model: Model, timeout: float | None) -> int:
    """Return the step of the checkpoint from which the model started, or 0."""
    record, _ = steps_of(model).get_record(STEP_MAX, LOADED, 0, timeout)
    return 0 if record is None else record.step


def start_at(
    client: Client,
    model: Model,
    step: int,
    values: Mapping[str, npt.NDArray[np.float32]],
    with_state: Callable[[Checkpoint], Checkpoint],
    timeout: float | None,
) -> None:
    """Replace a model that has made no step with the lowest rank's checkpoint. Every rank must call this."""
    if model.spec.mode is Mode.FIXED:
        # Wait until no rank is still opening the model. It may be replaced before this rank gets the response.
        with contextlib.suppress(NotFound, FailedPrecondition):
            gather_once(steps_of(model), None, model.step, "load_state_dict", timeout)
    replace_once(client, model, lambda: _load(model, with_state(_checkpoint(model, values, step)), timeout), timeout)


def _checkpoint(model: Model, values: Mapping[str, npt.NDArray[np.float32]], step: int) -> Checkpoint:
    steps = steps_of(model)
    layout = steps.layout
    return Checkpoint(
        spec=model.spec,
        step=step,
        weights=layout.flatten(values),
        slots=model.spec.optimizer.first_state(layout.elements)[0],
        scalars=initial_scalars(layout),
        rates=tuple(sorted(dict(steps.description.rates).items())),
        records=(Record(LOADED, 0, step, b"".join(digest_of(*one) for one in values.items())),),
    )


def _load(model: Model, checkpoint: Checkpoint, timeout: float | None) -> Description:
    return steps_of(model).replace_model(checkpoint, timeout)
