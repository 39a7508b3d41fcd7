"""Transfers a node's leaderships before it stops, so that a planned stop needs no election (C6 planned-transfer).

The wait is limited, even if other nodes do not respond.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Set
from typing import Any

from paramserver.consensus.core.interface import GroupId, NodeId, Role
from paramserver.consensus.runtime import GroupHandle
from paramserver.consensus.transport.fitness import Verdict
from paramserver.server.catalogue.state import NodeRecord, NodeState

log = logging.getLogger("paramserver")

HAND_OVER_S = 1.0
"""How long a stopping node waits for its leadership transfers."""


async def until_stopped(work: Coroutine[Any, Any, Any], stop: asyncio.Event) -> None:
    """Run `work` until it returns or `stop` is set. Its exception is raised, unless the server stops anyway."""
    working, stopped = asyncio.create_task(work), asyncio.create_task(stop.wait())
    await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
    for task in (working, stopped):
        task.cancel()
    if working.done() and not stop.is_set():
        working.result()


async def hand_over(
    groups: Mapping[GroupId, GroupHandle],
    connected: Set[NodeId],
    nodes: Mapping[NodeId, NodeRecord],
    patience: float = 1.0,
    verdict_of: Callable[[NodeId], Verdict] = lambda _: Verdict(),
) -> None:
    """Transfer every group that this node leads to its best connected voter.

    Args:
        groups: All groups on this node.
        connected: The nodes that this node can reach.
        nodes: The known records of nodes, used to prefer nodes that may lead.
        patience: The factor for the timeout (`NodeConfig.patience`).
        verdict_of: Returns a node's verdict.
    """
    waiting: set[GroupId] = set()
    over = asyncio.Event()
    over.set()

    def fit(number: NodeId) -> bool:
        """Return whether the node is allowed to lead."""
        known = nodes.get(number)
        return (known is None or known.state is NodeState.ACTIVE) and not verdict_of(number).gives_up_leadership

    def ended(group: GroupId) -> None:
        waiting.discard(group)
        if not waiting:
            over.set()

    for group, handle in groups.items():
        core = handle.status().core
        if core is None or core.role is not Role.LEADER or core.configuration is None:
            continue
        others = [
            voter
            for voter in core.configuration.voters
            if voter != handle.replica and handle.nodes.get(voter) in connected
        ]
        if others:
            waiting.add(group)
            over.clear()
            best = max(others, key=lambda voter: (fit(handle.nodes[voter]), core.match.get(voter, 0)))
            handle.transfer(best, lambda _, group=group: ended(group))  # type: ignore[misc]
    try:
        async with asyncio.timeout(HAND_OVER_S * patience):
            await over.wait()
    except TimeoutError:
        if waiting:  # The last transfer can end together with the timeout.
            log.warning("stopping while this node still leads group%s %s", "s" * (len(waiting) > 1), sorted(waiting))
