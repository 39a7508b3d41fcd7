"""What `loading.py` does for a single process, for a group whose processes each have a share of the weights."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from paramserver.wire.records import Record
from paramserver.worker.adapters.pytorch.groups.group_weights import GroupWeights
from paramserver.worker.adapters.pytorch.weights import loading
from paramserver.worker.api.model import steps_of
from paramserver.worker.push.initial_values import SentByCaller
from paramserver.worker.shares import initial
from paramserver.worker.shares.connections import Connections
from paramserver.worker.shares.steps import SharedSteps


def _digests(weights: GroupWeights, names: Iterable[str]) -> list[bytes]:
    """Empty except in the first process."""
    wholes = ((name, weights.whole(name)) for name in names)
    return [loading.digest_of(name, whole.float().numpy()) for name, whole in wholes if whole is not None]


def were_loaded_before(steps: SharedSteps, weights: GroupWeights, names: list[str], timeout: float | None) -> bool:
    digests = _digests(weights, names)

    def recorded() -> bool:
        record, _ = steps_of(steps.model).get_record(0, loading.LOADED, 0, timeout)
        return record is not None and all(one in record.value for one in digests)

    return steps.group.decide(recorded)


def replace_model(
    connections: Connections, steps: SharedSteps, weights: GroupWeights, timeout: float | None
) -> int | None:
    """Make the module's weights those of a new generation, and reopen the model. Returns the rank that loaded them."""
    record = Record(loading.LOADED, 0, 0, b"".join(_digests(weights, steps.share.places)))

    def replace(values: SentByCaller) -> int | None:
        client = connections.client
        current = steps_of(steps.model).description
        return loading.replace_once(
            client, steps.model, lambda: initial.load(client, current, values, record, timeout), timeout
        )

    return initial.with_values(connections, replace, weights.values, timeout, with_state=True)


def check_same(steps: SharedSteps, weights: GroupWeights, loader: int | None, timeout: float | None) -> None:
    """Raises FailedPrecondition if this group has loaded other weights than the model now has."""
    own, stored = (steps.share.split(one) for one in (weights.values(steps.share), steps.pull_exactly(0, timeout)))

    def check() -> None:
        for name in weights.parameters.keys() & own.keys():
            if not np.array_equal(own[name], stored[name], equal_nan=True):
                raise loading.different(f"this rank has loaded other values for {name!r} than rank {loader}")

    steps.group.collect(check)
