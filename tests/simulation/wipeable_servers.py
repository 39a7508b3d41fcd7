"""The complete simulated system with servers that can be wiped.

A wiped server returns with a new data directory and waits to be admitted. Calls between servers obey cut links.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.lab.simulation.calls import Service
from paramserver.lab.simulation.server import SimulatedServer, uuid_of
from paramserver.lab.simulation.system import SystemLoad
from paramserver.server import assembly
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, layout
from paramserver.server.catalogue.placement.records import Placement

TARGET_PATIENCE_S = 1.5
WIPES_MAX = 12


class DataDirectory:
    """A mock of `hosting.HostedDirectory` that outlives its server's processes."""

    joined = True
    founding = b""
    founded_ms = 0

    def __init__(self, node: NodeId, wipes: int) -> None:
        self.uuid = bytes([wipes]) + uuid_of(node)[1:]
        self.activated = not wipes

    def activate(self, admitted_at: int) -> None:
        self.activated = True

    def record_founding(self, founding: bytes, founded_ms: int) -> None:
        return None


class WipeableServer(SimulatedServer):
    def __init__(self, system: WipeableLoad, node: NodeId, layout: Mapping[GroupId, Configuration]) -> None:
        self._load = system
        super().__init__(system, node, layout)
        unary: Any = self._parts._network.unary
        unary._caller.service = self._reachable_service

    def _reachable_service(self, peer: NodeId) -> Service | None:
        network = self._load.cluster.network
        connected = network.passes(self._node, peer) and network.passes(peer, self._node)
        return self._load.service(peer) if connected else None

    def _data_directory(self) -> DataDirectory:
        return self._load.data_directories.setdefault(self._node, DataDirectory(self._node, self._host.wipes))

    def _known_uuids(self) -> frozenset[bytes]:
        nodes = self._load.cluster.nodes
        return frozenset(DataDirectory(node, wipes).uuid for node in nodes for wipes in range(WIPES_MAX))

    def _options(self, layout: Mapping[GroupId, Configuration]) -> assembly.Options:
        return replace(
            super()._options(layout), target_patience_s=TARGET_PATIENCE_S, heal_after_s=self._load.heal_after_s
        )


class WipeableLoad(SystemLoad):
    """The first `founders` of the nodes start with replicas."""

    server_type: type[SimulatedServer] = WipeableServer
    heal_after_s = 0.0

    def __init__(self, seed: int, *, nodes: int, founders: int, groups: int) -> None:
        super().__init__(seed=seed, load_ms=1000)
        self.nodes = tuple(range(1, nodes + 1))
        self.data_directories: dict[NodeId, DataDirectory] = {}
        self.groups = [
            GroupSpec(group, one, {voter: voter for voter in one.voters})
            for group, one in layout(dict.fromkeys(self.nodes[:founders], ""), groups).items()
        ]

    @property
    def placement(self) -> Placement:
        """The newest placement that any running server knows."""
        servers = [server for node, server in self._servers.items() if self.service(node) is not None]
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        if leader is not None:
            servers = [self._servers[leader]]
        return max((server.catalogue.placement for server in servers), key=lambda one: (one.directory, one.next_move))

    def reported(self) -> str:
        """Return the alarms of the metadata group's leader."""
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        return "" if leader is None else "; ".join(self._servers[leader]._parts.catalogue_leader.troubles())

    def wipe(self, node: NodeId) -> None:
        """Restart the node with an empty disk."""
        self.cluster.nodes[node].kill("a fault")
        self.cluster.nodes[node].wipe("a fault")
        self.directories.pop(node, None)
        del self.data_directories[node]
        self.cluster.nodes[node].start()

    def live_voters(self, group: GroupId) -> list[NodeId]:
        """Return the nodes on which a voter of the group really runs."""
        roster, found = self.cluster.roster, []
        for voter in roster.latest(group).voters:
            host = self.cluster.nodes[roster.node_of(group, voter)]
            if group in host.handles and host.handles[group].replica == voter:
                found.append(host.node)
        return found

    def is_complete(self, group: GroupId) -> bool:
        """Return whether all of the group's members are voters that run."""
        latest = self.cluster.roster.latest(group)
        return len(self.live_voters(group)) == len(latest.voters) and not latest.learners and not latest.outgoing
