"""Finds a model for a reader even if the metadata group (group 0) has no majority.

A handle with `ALLOW_STALE` reads unconfirmed weights and rows, so it must not need a confirmed description. An outdated
description cannot produce wrong values: every read names the model's id, which is never reused.
"""

from __future__ import annotations

import asyncio
from typing import Any

from paramserver.common.errors import Refusal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.transport.network import Method, Network

GROUP = 0
LEADER_PATIENCE_S = 1.0
"""How long a reader waits for the leader alone. This usually covers an election."""
ROUND_S = 0.5
"""How long a reader waits for the replicas, and then pauses before it asks them again."""


async def unconfirmed_description(network: Network, cluster: Cluster, name: str, timeout_s: float) -> Any:
    """Return the newest `ModelDescription` of an open model that any replica of group 0 has.

    The call first leaves the leader time to respond, and then retries until it is cancelled. `timeout_s` is the
    caller's timeout, within which the first attempt must fit.
    """
    request = pb.DescribeModelRequest(name=name, unconfirmed=True)
    round_s = min(ROUND_S, timeout_s / 4)

    async def ask(address: str) -> Any:
        try:
            return await network.call(address, Method.DESCRIBE_MODEL, request, round_s)
        except Refusal:
            return None  # Only the leader's response can prove that the model does not exist.

    await asyncio.sleep(min(LEADER_PATIENCE_S, timeout_s / 2))
    while True:
        responses = await asyncio.gather(*map(ask, cluster.addresses(GROUP)))
        if found := [one for one in responses if one is not None and one.open]:
            return max(found, key=lambda one: one.model)
        await asyncio.sleep(round_s)
