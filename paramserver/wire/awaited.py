"""Uses the status of the nodes to find the ranks that are holding up each model's training step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb

RECOVERED_BYTES = "recovered_bytes"
"""The `field` of the error that a starting server returns instead of its status. `version` then holds that count."""


class AwaitedStep(NamedTuple):
    name: str
    step: int
    places: frozenset[str]
    """The positions within the step at which the leaders are waiting. They change when the ranks make progress."""
    clients: dict[int, str]
    """Maps each awaited rank to the name of its latest client, or to "" if the rank has never connected."""


def awaited(statuses: Sequence[pb.NodeStatus]) -> dict[int, AwaitedStep]:
    """Return the stalled step of each model, keyed by model id.

    A model is spread over several Raft groups, and each group's leader reports the ranks that it is waiting for. Only
    the leaders that wait at the model's earliest step are considered. A rank is reported only if all of these leaders
    are waiting for it. If only some of them are, the rank may itself be blocked by the late rank. For example, if one
    leader waits for rank 2 and another for ranks 1 and 2, only rank 2 is reported.
    """
    found = {}
    for model in {one.model: one for status in statuses for one in status.models}.values():
        waits = [one for status in statuses for one in status.awaited if one.model == model.model]
        step = min((one.step for one in waits), default=0)
        waits = [one for one in waits if one.step == step]
        clients = {one.rank: one.client for one in model.ranks if all(one.rank in wait.ranks for wait in waits)}
        if waits and clients:
            found[model.model] = AwaitedStep(model.name, step, frozenset(one.place for one in waits), clients)
    return found
