"""A node's data folder as its process opens it: locked, known to be this node's, its log recovered.

Owns the order of that, and what is told of damage. Invariant: nothing is read or written before the folder is locked,
and a folder that cannot be used is let go again. Must not know: groups, services.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.clean_shutdown import open_log
from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import ClusterListing, NodeIdentity, load_or_create
from paramserver.consensus.storage.interface import FileSystem, Recovery
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.server.catalogue.bootstrap import cluster_id, terms
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.directory import load as load_directory
from paramserver.v1 import paramserver_pb2 as pb

log = logging.getLogger("paramserver")


class UnusableDirectory(Exception):
    """One line of cause: the folder is not ours to use."""


@dataclass(frozen=True, slots=True)
class Disk:
    """The data folder: locked, known to be this node's, its log recovered."""

    lock: DirectoryLock
    filesystem: FileSystem
    identity: NodeIdentity
    wal: Wal
    recovery: Recovery
    snapshots: SnapshotFiles
    directory: pb.Directory | None
    listed: ClusterListing
    """Of this start."""
    moved: dict[NodeId, tuple[bytes, str]]
    """Nodes that were listed elsewhere before: (data folder, where it is now)."""

    def cluster(self) -> ClusterIdentity:
        """What calls to this node are compared with. Until it takes part it knows no folders:
        which life of the cluster it will belong to is not decided."""
        folder = self.identity
        folders = {folder.uuid, *folder.peers.values()} if folder.activated else ()
        return ClusterIdentity(folder.cluster, frozenset(folders))

    def named(self) -> Metadata:
        """Of calls to other nodes."""
        return self.cluster().metadata()

    @classmethod
    def open(cls, config: NodeConfig, filesystem: FileSystem | None = None) -> Disk:
        """Raises `StorageError`, `UnusableDirectory`."""
        folder, filesystem = config.data_dir, filesystem or filesystem_for(config)
        try:
            lock = DirectoryLock(folder)
        except OSError as error:
            raise UnusableDirectory(f"cannot use data directory {folder!r}: {error.strerror}") from None
        try:
            cluster = cluster_id(config.members, config.token, config.groups)
            directory = load_directory(filesystem, folder)
            recorded = {} if directory is None else {node.node: node.address for node in directory.nodes}
            listed = ClusterListing(
                terms(config.members, config.token, config.groups), {**config.members, config.node: config.address}
            )
            formerly = cluster_id(
                {node: recorded.get(node, "") for node in config.members}, config.token, config.groups
            )
            identity = load_or_create(filesystem, folder, cluster, config.node, listed=listed, formerly=formerly)
            identity.use_protocol(config.protocol)
            if config.join:
                identity.join()
            moved = _moved(identity, listed, {} if identity.cluster == cluster else recorded)
            if moved:
                places = ", ".join(f"{node}={address}" for node, (_, address) in sorted(moved.items()))
                log.warning("cluster %s continues at new addresses: %s", identity.cluster.hex(), places)
            else:
                identity.take_up(listed)
            wal, recovery = open_log(
                filesystem,
                folder,
                identity.identity(),
                config.wal_options(),
                replicated=config.durability == REPLICATED,
            )
            snapshots = SnapshotFiles(filesystem, f"{folder}/snapshots")
        except BaseException:
            lock.release()
            raise
        _tell_damage(recovery)
        if recovery.discarded_tail_bytes:
            log.warning("log: discarded a torn tail of %d bytes", recovery.discarded_tail_bytes)
        if recovery.damage:
            log.error("log: %s", recovery.damage)
        return cls(lock, filesystem, identity, wal, recovery, snapshots, directory, listed, moved)


def filesystem_for(config: NodeConfig) -> FileSystem:
    """Under `replicated` a write is answered before the disk has it, which takes the page cache."""
    return OsFileSystem() if config.durability == REPLICATED else DirectFileSystem()


def _moved(
    identity: NodeIdentity, listed: ClusterListing, recorded: Mapping[NodeId, str]
) -> dict[NodeId, tuple[bytes, str]]:
    """`recorded`: for folders that do not know yet where nodes were listed."""
    before = identity.listed.addresses or recorded
    folders = {**identity.peers, identity.node: identity.uuid}
    return {
        node: (folders[node], address)
        for node, address in listed.addresses.items()
        if node in folders and before.get(node, address) != address
    }


def _tell_damage(recovery: Recovery) -> None:
    """What was found wrong in the log, and what it costs. Replicas that must not run tell of themselves."""
    hit = {number: group for number, group in sorted(recovery.groups.items()) if group.damage}
    costs = "" if hit or recovery.damage else "; no needed data was lost"
    for warning in recovery.warnings:
        log.warning("log: %s%s", warning, costs)
    for number, group in hit.items():
        if group.forgetful and not group.hard_state_lost:
            log.warning(
                "group %d: %s; it neither votes nor serves until its group has resynchronized it, which is automatic",
                number,
                group.damage,
            )
