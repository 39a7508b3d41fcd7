"""Works out from the nodes' status which ranks a model's other ranks are waiting for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb


class AwaitedStep(NamedTuple):
    name: str
    step: int
    places: frozenset[str]
    """They change when the ranks make progress within the step."""
    clients: dict[int, str]
    """By rank: the name of its latest client, which is empty if the rank has never connected."""


def awaited(statuses: Sequence[pb.NodeStatus]) -> dict[int, AwaitedStep]:
    """By model id. A rank counts only if every leader that waits is waiting for it. The other ranks may be missing at
    some leaders too, because they cannot continue without that rank."""
    found = {}
    for model in {one.model: one for status in statuses for one in status.models}.values():
        waits = [one for status in statuses for one in status.awaited if one.model == model.model]
        step = min((one.step for one in waits), default=0)
        waits = [one for one in waits if one.step == step]
        clients = {one.rank: one.client for one in model.ranks if all(one.rank in wait.ranks for wait in waits)}
        if waits and clients:
            found[model.model] = AwaitedStep(model.name, step, frozenset(one.place for one in waits), clients)
    return found
