"""Reads the simulated servers' statuses, and judges them with the code of `paramserver health`."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.server import Server
from paramserver.server.observe.health import OK, UNAVAILABLE, judge
from paramserver.server.observe.node_status import Answer, UnreachableNode, read_node
from paramserver.server.observe.redundancy import commit_indexes, groups_needing
from paramserver.v1 import paramserver_pb2 as pb


class Operator:
    """`servers` holds the server of each running node."""

    def __init__(self, cluster: Cluster, servers: Mapping[NodeId, Server]) -> None:
        self._cluster = cluster
        self._servers = servers
        self._committed: dict[int, int] | None = None

    def _status(self, node: NodeId) -> pb.NodeStatus:
        return self._servers[node].parts.admin.status_now(pb.StatusRequest(brief=True))

    def statuses(self) -> list[Answer]:
        return [
            read_node(self._status(node))
            if host.running and not host.frozen
            else UnreachableNode(address_of(node), "no response", node)
            for node, host in self._cluster.nodes.items()
        ]

    def alarms(self, node: NodeId) -> list[str]:
        """Return the alarms in the status of a running node."""
        return list(self._status(node).alarms)

    def is_waiting(self, node: NodeId) -> bool:
        """Return whether a running node waits to be admitted."""
        return self._servers[node].parts.waiting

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
        return {node: "health --without" for node in running if not groups_needing(answers, [node], before)}
