"""Records what has really happened to each cluster and data directory, and fails if the product has done harm.

A cluster is known by its random id. No system can notice a copy of a directory if no witness of the original's later
work is there. Once such a copy takes part, Raft's promises are void, so the story ends with `RolledBack`.
"""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId, Role
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.pool import Pool
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import NodeState

NOTICE_S = 2.5
"""How long a decision of the product may rest on an observation that the story has since made false."""


class RolledBack(Exception):
    """The story has made a cluster use a copy that no running server could recognize."""


@dataclass(eq=False)
class Volume:
    name: str
    site: str
    filesystem: MemoryFileSystem
    number: NodeId
    """Its server's `--node`, or 0 if the server has `--join-cluster`."""
    home: Machine | None = None
    """Where it last ran."""
    original: Volume | None = None
    """The volume of which this is a copy."""
    is_lost: bool = False
    is_outdated: bool = False
    uuid: bytes = b""
    cluster: bytes = b""
    replicas: dict[GroupId, ReplicaId] = field(default_factory=dict)
    runs: list[int] = field(default_factory=list)
    """The process runs that have led to its contents."""
    met: dict[bytes, int] = field(default_factory=dict)
    """The latest run of each other directory that its server has accepted."""
    connected_since_s: float | None = None


@dataclass
class Cluster:
    site: str
    printed_id: str
    """The id that commands print, which two clusters may share."""
    configurations: dict[GroupId, list[Configuration]] = field(default_factory=dict)
    """For each group, its last configuration that is known to be committed, and any later ones."""
    placement: Placement = field(default_factory=Placement)
    excluded: set[bytes] = field(default_factory=set)
    """The directories that the product has given up."""
    damaged_s: float = -NOTICE_S
    """When the story last destroyed one of its directories."""
    attempted: int = 0
    acknowledged: int = 0
    """The number of pushes to its ledger that have succeeded."""


class Truth:
    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.volumes: list[Volume] = []
        self.mounted: dict[Machine, Volume] = {}
        self.clusters: dict[bytes, Cluster] = {}
        self.terms: dict[tuple[bytes, GroupId, int], NodeId] = {}
        self.exposed_clones: set[Volume] = set()
        """The copies that started while every server was connected to the original, if nothing has happened since."""
        self._runs = 0
        self._started_copies: Counter[bytes] = Counter()
        self._accepted: dict[Server, set[NodeId]] = defaultdict(set)

    # --- what the story does

    def add_volume(self, site: str, filesystem: MemoryFileSystem, number: NodeId) -> Volume:
        self.volumes.append(volume := Volume(f"volume {len(self.volumes) + 1}", site, filesystem, number))
        return volume

    def copy(self, volume: Volume) -> Volume:
        filesystem = copy.deepcopy(volume.filesystem)
        filesystem.kill()
        made = replace(volume, name=f"volume {len(self.volumes) + 1} (a copy of {volume.name})", filesystem=filesystem)
        made.original, made.runs, made.met = volume, list(volume.runs), dict(volume.met)
        self.volumes.append(made)
        return made

    def lose(self, volume: Volume) -> None:
        volume.is_lost = True
        self._damage(volume)

    def _damage(self, volume: Volume) -> None:
        if volume.cluster in self.clusters:
            self.clusters[volume.cluster].damaged_s = self._pool.now_s

    # --- what the servers do

    def started(self, machine: Machine) -> None:
        volume = self.mounted[machine]
        self._runs += 1
        volume.runs.append(self._runs)
        volume.connected_since_s = None
        if machine.server is not None:
            self._note(volume, machine.server)
            self._started_copies[volume.uuid] += volume.original is not None

    def exits(self, machine: Machine, cause: str) -> None:
        volume = self.mounted[machine]
        if "older copy" not in cause or volume.is_outdated:
            return
        self._pool.counts["directories found outdated"] += 1
        if any(clone.original is volume for clone in self.exposed_clones):
            raise Violated("no harm: a clone has evicted its running original")
        if not self._started_copies[volume.uuid]:
            raise Violated("no harm: a directory was found outdated, although no copy of it ever ran")
        volume.is_outdated = True
        self._damage(volume)

    def sets_aside(self, machine: Machine) -> None:
        self.watch()
        volume = self.mounted[machine]
        if (cluster := self.clusters.get(volume.cluster)) is None or volume.original is not None:
            return
        assert machine.server is not None
        cores = (handle.status().core for handle in machine.server.runtime.groups.values())
        if (
            cluster.acknowledged
            and not machine.server.disk.recovery.damage
            and any(core is None or core.last_index for core in cores)
            and _lists(cluster.placement, volume.uuid)
        ):
            raise Violated("no harm: a member of a cluster with a model has given up its directory")
        cluster.excluded.add(volume.uuid)

    def leading(self, server: Server, group: GroupId, term: int) -> None:
        self.watch()
        founding, node = server.disk.identity.founding, server.config.node
        if founding and self.terms.setdefault((founding, group, term), node) != node:
            raise Violated(f"group {group} has two leaders in term {term}")

    # --- watching

    def servers(self, cluster: bytes | None = None) -> dict[Volume, Server]:
        """Return the running servers that have a number, or only those of one cluster."""
        found = {volume: machine.server for machine, volume in self.mounted.items() if machine.server is not None}
        return {volume: server for volume, server in found.items() if cluster in (None, volume.cluster)}

    def watch(self) -> None:
        servers = self.servers()
        for volume, server in servers.items():
            self._note(volume, server)
        for volume, server in servers.items():
            self._watch_handshakes(volume, server, servers)
            if volume.cluster:
                if volume.cluster not in self.clusters:
                    self.clusters[volume.cluster] = Cluster(volume.site, server.disk.identity.cluster.hex())
                self._watch_leader(volume, server, self.clusters[volume.cluster])

    def _note(self, volume: Volume, server: Server) -> None:
        identity = server.disk.identity
        if volume.uuid != identity.uuid:
            volume.uuid, volume.replicas, volume.met = identity.uuid, {}, {}
            volume.original, volume.is_outdated = None, False
        volume.cluster = identity.founding if identity.activated else b""
        if server.is_ready or server.runtime.groups:
            volume.replicas = {group: handle.replica for group, handle in server.runtime.groups.items()}
        if not server.transport.connected:
            volume.connected_since_s = None
        elif volume.connected_since_s is None:
            volume.connected_since_s = self._pool.now_s

    def _watch_handshakes(self, volume: Volume, server: Server, servers: dict[Volume, Server]) -> None:
        introductions = server.transport.introductions
        for node in sorted(introductions.confirmed - self._accepted[server]):
            self._accepted[server].add(node)
            peers = [peer for peer in servers if peer.uuid == introductions.known(node)]
            # The handshake does not show which of two running copies it has reached. If a copy has accepted this
            # server, the story ends, and the original must not be blamed for it.
            peers.sort(key=lambda peer: peer.original is None)
            for peer in peers if len(peers) == 1 else [peer for peer in peers if self._accepts(servers[peer], server)]:
                self._accepts_run(peer, volume)
                self._accepts_run(volume, peer)

    def _accepts(self, server: Server, peer: Server) -> bool:
        return peer.config.node in server.transport.introductions.confirmed

    def _accepts_run(self, witness: Volume, volume: Volume) -> None:
        if volume.is_outdated:
            raise Violated("no loss: a directory takes part again after it was found outdated")
        if volume in self.exposed_clones:
            raise Violated("no harm: a clone is accepted while its original is connected")
        if witness.met.get(volume.uuid, volume.runs[0]) not in volume.runs:
            raise Violated("no loss: a server accepts an older copy, although it has met a later run")
        if volume.original is not None:
            raise RolledBack(f"{volume.name} takes part")
        witness.met[volume.uuid] = volume.runs[-1]

    def _watch_leader(self, volume: Volume, server: Server, cluster: Cluster) -> None:
        for group, handle in server.runtime.groups.items():
            if (core := handle.status().core) is None or core.role is not Role.LEADER:
                continue
            if volume.original is not None:
                raise RolledBack(f"{volume.name} leads")
            known = cluster.configurations.setdefault(group, [])
            if handle.configuration not in known:
                known.append(handle.configuration)
            if core.commit_index >= core.configuration_index and core.ready_to_serve:
                del known[: known.index(handle.configuration)]
        placement = server.parts.catalogue.placement
        if server.parts.catalogue_leader.leads and placement.next_move >= cluster.placement.next_move:
            if placement.directory >= cluster.placement.directory:
                self._watch_records(volume.cluster, placement)

    def _watch_records(self, key: bytes, placement: Placement) -> None:
        cluster, now_s = self.clusters[key], self._pool.now_s
        before, cluster.placement = cluster.placement, placement
        for node in before.nodes.values():
            if node.state is NodeState.REMOVED or _lists(placement, node.node_uuid):
                continue
            was_viable = self.is_viable(key)
            cluster.excluded.add(node.node_uuid)
            self._pool.counts["directories excluded"] += 1
            if was_viable and not self.is_viable(key) and now_s - cluster.damaged_s > NOTICE_S:
                raise Violated("no harm: the exclusion of a directory has cost a group its majority")
            is_healing = placement.nodes[node.node].expires or placement.nodes[node.node].node_uuid != node.node_uuid
            since = [one.connected_since_s for one in self.servers(key) if one.uuid == node.node_uuid]
            if (
                is_healing
                and any(one is not None and now_s - one > NOTICE_S for one in since)
                and self._is_heard(key, node.node)
            ):
                raise Violated("no harm: healing has excluded a directory whose server is connected")

    def _is_heard(self, key: bytes, node: NodeId) -> bool:
        """Return whether the metadata leader has a connection to the node, or to one of its peers."""
        servers = {server.config.node: server for server in self.servers(key).values()}
        leaders = [server for server in servers.values() if server.parts.catalogue_leader.leads]
        near = [servers[one] for leader in leaders for one in leader.transport.connected if one in servers]
        return any(node in server.transport.connected for server in (*leaders, *near))

    # --- conclusions

    def usable(self, key: bytes) -> list[Volume]:
        """Return the volumes whose directories still count for the cluster."""
        found = [one for one in self.volumes if one.cluster == key and one.uuid not in self.clusters[key].excluded]
        return [one for one in found if not (one.is_lost or one.is_outdated or one.original)]

    def is_viable(self, key: bytes) -> bool:
        """Return whether every group has a majority of usable replicas, in each configuration that may be in force."""
        known = self.clusters[key].configurations
        usable = {place for volume in self.usable(key) for place in volume.replicas.items()}
        return len(known) == len(self._pool.groups) and all(
            2 * sum((group, voter) in usable for voter in voters) > len(voters)
            for group, configurations in known.items()
            for configuration in configurations
            for voters in filter(None, (configuration.voters, configuration.outgoing))
        )

    def is_contested(self, volume: Volume) -> bool:
        """Return whether a copy of the directory has run, so that a peer may rightly reject the original."""
        return bool(self._started_copies[volume.uuid])


def _lists(placement: Placement, uuid: bytes) -> bool:
    return any(node.node_uuid == uuid and node.state is not NodeState.REMOVED for node in placement.nodes.values())
