"""Reads the simulated servers' statuses, and judges them with the code of `paramserver health`."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.server import SimulatedServer
from paramserver.server.observe.health import OK, UNAVAILABLE, judge
from paramserver.server.observe.node_status import Answer, UnreachableNode, read_node
from paramserver.server.observe.redundancy import commit_indexes, groups_needing


class Operator:
    """`server` returns the server of a running node."""

    def __init__(self, cluster: Cluster, server: Callable[[NodeId], SimulatedServer]) -> None:
        self._cluster = cluster
        self._server = server
        self._committed: dict[int, int] | None = None

    def statuses(self) -> list[Answer]:
        return [
            read_node(self._server(node).status())
            if host.running and not host.frozen
            else UnreachableNode(address_of(node), "no response", node)
            for node, host in self._cluster.nodes.items()
        ]

    def alarms(self, node: NodeId) -> list[str]:
        """Return the alarms in the status of a running node."""
        return list(self._server(node).status().alarms)

    def may_stop(self) -> dict[NodeId, str]:
        """Poll once. Return the running nodes that may be stopped, each with the check that allows it."""
        answers = self.statuses()
        level = judge(answers, [spec.group for spec in self._cluster.groups]).level
        now = commit_indexes(answers)
        before, self._committed = self._committed or now, now
        running = [node for node, host in self._cluster.nodes.items() if host.running]
        if level == OK:
            return dict.fromkeys(running, "health --strict")
        if level == UNAVAILABLE:
            return {}
        return {node: "health --without" for node in running if not groups_needing(answers, node, before)}
