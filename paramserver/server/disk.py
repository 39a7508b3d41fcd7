"""Opens a node's data directory: locks it, verifies that it belongs to this node, and recovers its log.

Nothing is read or written before the lock is held. The lock is released if the directory turns out to be unusable. Any
corruption that recovery finds is logged.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Mapping
from typing import Protocol

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.clean_shutdown import open_log
from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import ClusterListing, NodeIdentity, load_or_create
from paramserver.consensus.storage.interface import FileSystem, Recovery
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.recovery import CountRead, uncounted
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.consensus.transport.nodes import LIFE_BYTES
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.server.catalogue.bootstrap import cluster_id, founding_id, terms
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.config import REPLICATED, NodeConfig
from paramserver.server.directory import load as load_directory
from paramserver.server.membership import set_aside
from paramserver.v1 import paramserver_pb2 as pb

log = logging.getLogger("paramserver")


class UnusableDirectory(Exception):
    """The data directory cannot be used. The message gives the cause in one line."""


class Lock(Protocol):
    def release(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Disk:
    """An open data directory, which is locked, verified and recovered."""

    lock: Lock
    filesystem: FileSystem
    identity: NodeIdentity
    wal: Wal
    recovery: Recovery
    snapshots: SnapshotFiles
    directory: pb.Directory | None
    listed: ClusterListing
    """The cluster's description according to the current configuration."""
    moved: dict[NodeId, tuple[bytes, str]]
    """The nodes whose configured address has changed, each with (data directory uuid, new address)."""

    @property
    def life(self) -> bytes:
        """The random id of this process run."""
        return self.identity.runs[self.recovery.incarnation]

    def cluster(self) -> ClusterIdentity:
        """Return the cluster identity against which incoming calls are checked.

        A node is *activated* once every member has stored that node's UUID. Until then, it does not know whether it
        will found a cluster or join one, so its identity omits the UUIDs.
        """
        folder = self.identity
        folders = {folder.uuid, *folder.peers.values()} if folder.activated else ()
        return ClusterIdentity(folder.cluster, frozenset(folders), folder.founding)

    def named(self) -> Metadata:
        """Return the gRPC metadata that identifies the cluster in calls to other nodes."""
        return self.cluster().metadata()

    @classmethod
    def open(
        cls,
        config: NodeConfig,
        filesystem: FileSystem | None = None,
        count_read: CountRead = uncounted,
        *,
        take_lock: Callable[[str], Lock] = DirectoryLock,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> Disk:
        """Open the configured data directory. Raises `StorageError` or `UnusableDirectory`."""
        folder, filesystem = config.data_dir, filesystem or filesystem_for(config)
        try:
            lock = take_lock(folder)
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
            identity = load_or_create(
                filesystem, folder, cluster, config.node, listed=listed, formerly=formerly, random_bytes=random_bytes
            )
            if set_aside.is_unfinished(filesystem, folder, identity):
                identity, directory = set_aside.set_aside(filesystem, folder, identity, Founding(), random_bytes), None
            identity.use_protocol(config.protocol)
            identity.use_name(config.cluster_name)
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
                count_read=count_read,
            )
            with contextlib.suppress(StorageFailed):  # A server must start on a full disk. The next write stores it.
                identity.record_run(recovery.incarnation, random_bytes(LIFE_BYTES))
            if identity.founding == founding_id({**identity.peers, identity.node: identity.uuid}):
                identity.activate()  # All founders of `cluster init` know each other, so none waits for confirmations.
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

    def set_aside(
        self, config: NodeConfig, excluded: set_aside.Excluded, random_bytes: Callable[[int], bytes] = os.urandom
    ) -> None:
        """Keep the directory's contents in a subdirectory, so that the server starts empty. Close the log first."""
        place = set_aside.place_of(config.data_dir, self.identity)
        log.error("%s; its files move to %s, where they stay until you delete them", excluded, place)
        set_aside.set_aside(self.filesystem, config.data_dir, self.identity, excluded.founding, random_bytes)


def filesystem_for(config: NodeConfig) -> FileSystem:
    """Choose the file system. `replicated` durability acknowledges unsynced writes, so it needs the page cache."""
    return OsFileSystem() if config.durability == REPLICATED else DirectFileSystem()


def _moved(
    identity: NodeIdentity, listed: ClusterListing, recorded: Mapping[NodeId, str]
) -> dict[NodeId, tuple[bytes, str]]:
    """Return the nodes whose address has changed. `recorded` is used if the identity file lists no addresses yet."""
    before = identity.listed.addresses or recorded
    folders = {**identity.peers, identity.node: identity.uuid}
    return {
        node: (folders[node], address)
        for node, address in listed.addresses.items()
        if node in folders and before.get(node, address) != address
    }


def _tell_damage(recovery: Recovery) -> None:
    """Log the corruption that recovery found, and its consequences.

    This skips replicas that are too corrupt to run, because the consensus runtime reports them.
    """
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
