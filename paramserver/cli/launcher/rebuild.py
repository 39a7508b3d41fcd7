"""Rebuilds this machine's server when it has started with an empty disk, as `paramserver node replace` does."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import cache
from typing import NoReturn

from paramserver.admin import status
from paramserver.admin.requests import Admin, AdminError
from paramserver.common.errors import Refusal
from paramserver.v1 import paramserver_pb2 as pb

STARTING_POLL_S, POLL_S = 0.5, 2.0
STARTING_S = 30.0


def admit_when_empty(servers: Sequence[str], node_rank: int, say: Callable[[str], None]) -> NoReturn:
    """A server reports that it is waiting only if the others know its node with another data directory. The servers
    reject the replacement unless every group has a majority without it, so it cannot lose a committed step."""
    node, address = node_rank + 1, servers[node_rank]
    others = [one for one in servers if one != address]
    say_once, rebuilding, started_s = cache(say), False, time.monotonic()
    while True:
        own = status.ask(address)
        try:
            if isinstance(own, status.NodeSnapshot) and own.state == "waiting":
                say_once(f"server {node} at {address} has an empty disk: rebuilding it from the other servers")
                Admin(others, 5.0).change(
                    pb.ReshapeRequest(replace=pb.ReplaceNode(node=node, by=node, address=address))
                )
                rebuilding = True
            elif rebuilding and not any(move.from_node == node for move in Admin(others, 5.0).members().moves):
                rebuilding = False
                say(f"server {node} at {address} is rebuilt: the job again survives the loss of a machine")
        except (AdminError, Refusal) as error:
            say_once(f"server {node} at {address} cannot be rebuilt yet: {error}")
        time.sleep(STARTING_POLL_S if rebuilding or time.monotonic() - started_s < STARTING_S else POLL_S)
