"""Copies the data directories of simulated servers, and writes the copies to the real disk."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.node import CLUSTER, DIRECTORY
from paramserver.consensus.storage.identity import ClusterListing, load_or_create, read_identity
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation.unattended.servers import WipeableLoad
from paramserver.server.catalogue.bootstrap import terms
from paramserver.server.shard.machine.machine import ShardMachine


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryCopy:
    """A data directory as a crash of its server would leave it. `tick` is the number of acknowledged ticks."""

    name: str
    node: NodeId
    tick: int
    groups: frozenset[GroupId]
    complete_groups: frozenset[GroupId]
    """The groups whose replica here has applied a step, and so is neither new nor being resynchronized."""
    files: dict[str, bytes]
    uuids: dict[NodeId, bytes]
    """The IDs of all nodes' directories at that moment."""
    terms: str

    def export(self, root: Path) -> str:
        """Write the directory below `root` unless it is there, and return its path."""
        path = root / self.name
        if not path.exists():
            for name, content in (self.files | self._identity()).items():
                (path / name).parent.mkdir(parents=True, exist_ok=True)
                (path / name).write_bytes(content)
        return str(path)

    def _identity(self) -> dict[str, bytes]:
        """Return the identity file of a real server. A simulated node's own file lacks the peers and the terms."""
        filesystem, own = MemoryFileSystem(), self.uuids[self.node]
        identity = load_or_create(filesystem, DIRECTORY, CLUSTER, self.node, random_bytes=lambda _: own)
        identity.take_up(ClusterListing(self.terms))
        for peer in sorted(self.uuids.keys() - {self.node}):
            identity.remember_peer(peer, self.uuids[peer])
        return dict(_files(filesystem, DIRECTORY))


def copy_directory(load: WipeableLoad, node: NodeId, tick: int) -> DirectoryCopy:
    hosts = load.cluster.nodes
    # `machines` also keeps the state machines of deleted replicas.
    machines = {group: hosts[node].machines[group].inner for group in hosts[node].handles}
    return DirectoryCopy(
        name=f"node-{node}-at-{load.cluster.scheduler.now_us}-us",
        node=node,
        tick=tick,
        groups=frozenset(machines),
        complete_groups=frozenset(group for group, machine in machines.items() if _has_step(machine)),
        files=dict(_files(hosts[node].filesystem, DIRECTORY)),
        uuids={one: bytes.fromhex(read_identity(host.filesystem, DIRECTORY)["uuid"]) for one, host in hosts.items()},
        terms=terms(dict.fromkeys(hosts, ""), "", len(load.groups) - 1),
    )


def _has_step(machine: StateMachine) -> bool:
    return isinstance(machine, ShardMachine) and any(shard.lowest_version for shard in machine.shards.values())


def _files(filesystem: MemoryFileSystem, directory: str) -> Iterator[tuple[str, bytes]]:
    for path in (f"{directory}/{name}" for name in filesystem.listdir(directory)):
        if filesystem.is_folder(path):
            yield from _files(filesystem, path)
        else:
            yield path.removeprefix(f"{DIRECTORY}/"), filesystem.read(path)
