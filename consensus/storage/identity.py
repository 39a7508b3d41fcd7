"""Record which node a data directory belongs to, and what that node knows about its peers (I2 node-identity).

Each data directory has a random UUID, which the node's peers store. This lets them detect a node that returns with a
wiped directory and could otherwise vote twice. The data is kept in the file `identity`, which has one line of JSON and
one line with the CRC32C of that JSON.

Invariants:

* Every change is durable before the call returns. The file is replaced atomically.
* A directory always belongs to the same node.
* An unreadable file is never replaced with a new identity.
"""

from __future__ import annotations

import json
import os
import shlex
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import field
from functools import wraps
from typing import Any, Concatenate

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.core.protocols import RAFT
from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed, UnknownFormat
from paramserver.consensus.storage.interface import FileSystem, Identity
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.small_files import read_small, replace_small

FORMAT_VERSION = 1
PROTOCOL_FORMAT_VERSION = 2
"""The format that adds the `protocol` key.

Raft clusters keep writing version 1. Releases that support only Raft therefore open Raft directories and reject Paxos
directories.
"""
SEALED_FORMAT_VERSION = 3
"""The same keys, in a directory whose log has entries that the releases without this format would skip."""
UUID_BYTES = 16
FILE_BYTES_MAX = 1 << 20
RUNS_MAX = 256
_FILE = "identity"
RESTORE = "restore the file, or move the directory aside, restart this node and replace it (paramserver node replace)"


@dataclass(frozen=True, slots=True)
class ClusterListing:
    """The description of the cluster that a node receives from its configuration at each start.

    `terms` encodes the settings that never change, such as the IDs of the initial nodes. It is unrelated to Raft terms.
    `addresses` holds the addresses of some or all nodes, which may change. An empty value means unknown.
    """

    terms: str = ""
    addresses: Mapping[NodeId, str] = field(default_factory=dict)


def _alone[**Of](
    change: Callable[Concatenate[NodeIdentity, Of], None],
) -> Callable[Concatenate[NodeIdentity, Of], None]:
    """Decorate a method so that it holds the identity's lock.

    The lock is needed because all changes write the same file. Also, a method returns early if it finds its change
    already in memory. Without the lock, it could return while another thread was still writing that same change to
    disk.
    """

    @wraps(change)
    def alone(identity: NodeIdentity, /, *args: Of.args, **kwargs: Of.kwargs) -> None:
        with identity.changing:
            change(identity, *args, **kwargs)

    return alone


class NodeIdentity:
    """The identity of a data directory. Every change is written to disk immediately."""

    def __init__(
        self,
        filesystem: FileSystem,
        directory: str,
        *,
        cluster: bytes,
        node: NodeId,
        uuid: bytes,
        peers: dict[NodeId, bytes],
        activated: bool,
        joined: bool = False,
        lives: dict[NodeId, tuple[int, bytes]] | None = None,
        features: Mapping[NodeId, frozenset[str]] | None = None,
        listed: ClusterListing | None = None,
        protocol: str = RAFT,
        founding: bytes = b"",
        founded_ms: int = 0,
        admitted_at: int = 0,
        runs: Mapping[int, bytes] | None = None,
        outdated: str = "",
        name: str = "",
        sealed: bool = False,
    ) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self.cluster = cluster
        self.node = node
        self.uuid = uuid
        self.protocol = protocol
        self.founding = founding
        """The cluster's random ID, or empty until this node learns it. `cluster` is derived from the flags instead."""
        self.founded_ms = founded_ms
        """The Unix time at which `founding` was drawn."""
        self.admitted_at = admitted_at
        """The version of the cluster's node list that admitted this directory, or 0 for an initial node."""
        self.runs = dict(runs or {})
        """The random `life` of this directory's latest starts, by incarnation. A copy gets other ones."""
        self.outdated = outdated
        """Why this directory must never take part again, or empty."""
        self.name = name
        """The cluster's name, or empty if it has none."""
        self.sealed = sealed
        """Whether the file has `SEALED_FORMAT_VERSION`."""
        self._peers = dict(peers)
        self._activated = activated
        self._joined = joined
        self._lives = dict(lives or {})
        self._features = dict(features or {})
        self._listed = listed or ClusterListing()
        self.changing = threading.Lock()

    @property
    def listed(self) -> ClusterListing:
        """The node's stored `ClusterListing`.

        If addresses change, the listing is replaced only after the cluster has recorded the new addresses.
        """
        return self._listed

    @_alone
    def take_up(self, listed: ClusterListing) -> None:
        """Store the listing. Call this after the cluster has recorded the listing's addresses."""
        if self._listed != listed:
            self._listed = listed
            self._save()

    @property
    def peers(self) -> dict[NodeId, bytes]:
        """The stored UUID of each peer's data directory."""
        return dict(self._peers)

    @property
    def lives(self) -> dict[NodeId, tuple[int, bytes]]:
        """The latest known start of each peer, as (incarnation, `life`).

        The incarnation counts the peer's starts. `life` is a random value that distinguishes two starts with the same
        incarnation.
        """
        return dict(self._lives)

    @property
    def features(self) -> dict[NodeId, frozenset[str]]:
        """The features that each peer supported when it last connected to this node."""
        return dict(self._features)

    @property
    def activated(self) -> bool:
        """Whether every member has at some point confirmed that it stored this directory's UUID."""
        return self._activated

    @property
    def joined(self) -> bool:
        """Whether the node joined an existing cluster, as opposed to being one of its initial nodes.

        A node that joined holds only the replicas that the metadata group (group 0) assigns to it. It creates no
        replicas from the initial member list, even if that list contains its node ID.
        """
        return self._joined

    def identity(self) -> Identity:
        """Return this identity in the form that `Wal.open` takes."""
        return Identity(
            cluster=self.cluster, node=self.node, node_uuid=self.uuid, peers=self.peers, activated=self._activated
        )

    @_alone
    def remember_peer(self, node: NodeId, uuid: bytes) -> None:
        """Store a peer's UUID. Raises `IdentityMismatch` if a different UUID is already stored for that node."""
        known = self._peers.get(node)
        if known == uuid:
            return
        if known is not None or node == self.node:
            raise IdentityMismatch(
                f"node {node} has data directory {uuid.hex()}, but is registered with {(known or self.uuid).hex()}: it "
                "was wiped or replaced"
            )
        if len(uuid) != UUID_BYTES:
            raise IdentityMismatch(f"uuid of node {node} is {len(uuid)} bytes long, not {UUID_BYTES}")
        self._peers[node] = uuid
        try:
            self._save()
        except StorageFailed:
            del self._peers[node]  # Otherwise, the next call would assume that the UUID is on disk.
            raise

    @_alone
    def replace_peer(self, node: NodeId, uuid: bytes) -> None:
        """Overwrite a peer's stored UUID, after the metadata group (group 0) has replaced that node."""
        if node == self.node or len(uuid) != UUID_BYTES:
            raise IdentityMismatch(
                f"node {self.node} cannot register node {node} as a peer with data directory {uuid.hex()}"
            )
        if self._peers.get(node) != uuid:
            self._peers[node] = uuid
            self._lives.pop(node, None)
            self._features.pop(node, None)
            self._save()

    @_alone
    def forget_peer(self, node: NodeId) -> None:
        """Remove a peer that has left the cluster."""
        known, _ = self._peers.pop(node, None), self._lives.pop(node, None)
        self._features.pop(node, None)
        if known is not None:
            self._save()

    @_alone
    def meet(self, node: NodeId, uuid: bytes, incarnation: int, life: bytes) -> None:
        """Store the latest start of a peer's process, as described in `lives`.

        If the peer later connects with a lower incarnation, its data directory must have been replaced by an old copy.
        """
        if self._peers.get(node) == uuid and self._lives.get(node, (0, b""))[0] < incarnation:
            self._lives[node] = (incarnation, life)
            self._save()

    @_alone
    def remember_features(self, node: NodeId, uuid: bytes, features: Collection[str]) -> None:
        """Store the features of a peer. Do nothing if `uuid` is not the UUID that is stored for that peer."""
        if self._peers.get(node) == uuid and self._features.get(node) != frozenset(features):
            self._features[node] = frozenset(features)
            self._save()

    @_alone
    def activate(self, admitted_at: int = 0) -> None:
        if not self._activated:
            self._activated, self.admitted_at = True, admitted_at
            try:
                self._save()
            except StorageFailed:
                self._activated = False  # Otherwise, the next call would assume that the activation is on disk.
                raise

    @_alone
    def record_founding(self, founding: bytes, founded_ms: int) -> None:
        """Store the cluster's random ID. A directory keeps the first one that it learns."""
        if not self.founding:
            self.founding, self.founded_ms = founding, founded_ms
            self._save()

    @_alone
    def record_run(self, incarnation: int, life: bytes) -> None:
        self.runs = dict(sorted({**self.runs, incarnation: life}.items())[-RUNS_MAX:])
        self._save()

    @_alone
    def retire(self, cause: str) -> None:
        """Record that a peer has recognized this directory as outdated."""
        if not self.outdated:
            self.outdated = cause
            self._save()

    @_alone
    def use_name(self, name: str) -> None:
        """Store the cluster's name, unless it is empty. Raises `IdentityMismatch` if another one is stored."""
        if name and self.name not in ("", name):
            raise IdentityMismatch(
                f"data directory {self._directory!r} belongs to the cluster {self.name!r}, not to {name!r}; start this "
                f"server with its own directory, or with --cluster-name {shlex.quote(self.name)}"
            )
        if name and not self.name:
            self.name = name
            self._save()

    def succeed(self, uuid: bytes, founding: bytes, founded_ms: int) -> NodeIdentity:
        """Atomically replace this identity with that of an empty directory which waits to be admitted."""
        successor = NodeIdentity(
            self._filesystem,
            self._directory,
            cluster=self.cluster,
            node=self.node,
            uuid=uuid,
            peers={},
            activated=False,
            joined=True,
            listed=self._listed,
            protocol=self.protocol,
            founding=founding,
            founded_ms=founded_ms,
            name=self.name,
        )
        successor.save()
        return successor

    @_alone
    def join(self) -> None:
        """Record that the node is joining an existing cluster. Call this before any member can admit the node.

        Raises `IdentityMismatch` if the directory belongs to one of the cluster's initial nodes.
        """
        if self._activated and not self._joined:
            raise IdentityMismatch(
                f"data directory {self._directory!r} belongs to one of the cluster's initial nodes; start it without "
                "--join"
            )
        if not self._joined:
            self._joined = True
            self._save()

    @_alone
    def use_protocol(self, protocol: str) -> None:
        """Store the consensus protocol (X5 one-protocol).

        Raises `IdentityMismatch` if the directory may already have been used in a cluster with a different protocol.
        """
        if protocol == self.protocol:
            return
        if self._activated or (self._joined and self._peers):
            raise IdentityMismatch(
                f"data directory {self._directory!r} belongs to a cluster that runs {self.protocol}, not {protocol}; "
                f"start this node with --protocol {self.protocol}; to change the protocol, restore a backup into a new "
                "cluster"
            )
        self.protocol = protocol
        self._save()

    @_alone
    def seal(self) -> None:
        """Make older releases reject this directory."""
        self.sealed = True
        try:
            self._save()
        except StorageFailed:
            self.sealed = False
            raise

    @_alone
    def save(self) -> None:
        """Write an identity that was just constructed, in place of any earlier one."""
        self._save()

    def _save(self) -> None:
        content = {
            "format": FORMAT_VERSION,
            "cluster": self.cluster.hex(),
            "node": self.node,
            "uuid": self.uuid.hex(),
            "peers": {str(node): uuid.hex() for node, uuid in sorted(self._peers.items())},
            "activated": self._activated,
            "joined": self._joined,
            "lives": {str(node): [number, life.hex()] for node, (number, life) in sorted(self._lives.items())},
            "features": {str(node): sorted(names) for node, names in sorted(self._features.items())},
            "terms": self._listed.terms,
            "addresses": {str(node): address for node, address in sorted(self._listed.addresses.items())},
        }
        if self.founding:
            content |= {"founding": self.founding.hex(), "founded_ms": self.founded_ms}
        runs = {str(incarnation): life.hex() for incarnation, life in self.runs.items()}
        optional = {"admitted_at": self.admitted_at, "runs": runs, "outdated": self.outdated, "name": self.name}
        content |= {key: value for key, value in optional.items() if value}
        if self.protocol != RAFT:
            content |= {"format": PROTOCOL_FORMAT_VERSION, "protocol": self.protocol}
        if self.sealed:
            content["format"] = SEALED_FORMAT_VERSION
        line = json.dumps(content, sort_keys=True).encode() + b"\n"
        try:
            replace_small(self._filesystem, self._directory, _FILE, [line, f"{crc32c(line):08x}\n".encode()])
        except OSError as error:
            raise StorageFailed(f"writing {self._directory}/{_FILE}: {error}") from error


def load_or_create(
    filesystem: FileSystem,
    directory: str,
    cluster: bytes,
    node: NodeId,
    *,
    random_bytes: Callable[[int], bytes] = os.urandom,
    listed: ClusterListing | None = None,
    formerly: bytes = b"",
) -> NodeIdentity:
    """Load the identity of a data directory, or durably create one if the directory is new.

    `cluster` and `listed` are the cluster ID and the `ClusterListing` that the node is being started with. After a
    change of addresses, `cluster` may differ from the ID that is stored in the directory. The directory is still
    accepted if its stored `terms` equal `listed.terms`, or if its stored ID equals `formerly`, an earlier cluster ID.

    Raises:
        IdentityMismatch: The directory belongs to another cluster or node, or the identity file is corrupt, or the file
            is missing although a log exists.
        UnknownFormat: The file has an unsupported version.
        StorageFailed: Reading or writing failed.
    """
    filesystem = patient(filesystem)
    path = f"{directory}/{_FILE}"
    try:
        filesystem.mkdir(directory)
        if not filesystem.exists(path):
            if filesystem.exists(f"{directory}/wal") and filesystem.listdir(f"{directory}/wal"):
                raise IdentityMismatch(f"{path} is missing, but the directory contains a log: {RESTORE}")
            uuid = random_bytes(UUID_BYTES)
            made = NodeIdentity(
                filesystem, directory, cluster=cluster, node=node, uuid=uuid, peers={}, activated=False, listed=listed
            )
            made.save()
            return made
        raw = read_small(filesystem, path, FILE_BYTES_MAX)
    except OSError as error:
        raise StorageFailed(f"reading {path}: {error}") from error
    return _loaded(filesystem, directory, (cluster, formerly), node, raw, listed or ClusterListing())


def read_identity(filesystem: FileSystem, directory: str) -> dict[str, Any]:
    """Return the parsed content of the directory's identity file.

    Raises `IdentityMismatch` if the file is corrupt, `UnknownFormat` if its version is unsupported, and `StorageFailed`
    if it is missing or cannot be read.
    """
    path = f"{directory}/{_FILE}"
    try:
        raw = read_small(filesystem, path, FILE_BYTES_MAX)
    except OSError as error:
        raise StorageFailed(f"reading {path}: {error.strerror or error}") from error
    return _parse(path, raw)


def _loaded(
    filesystem: FileSystem,
    directory: str,
    clusters: tuple[bytes, bytes],
    node: NodeId,
    raw: bytes,
    listed: ClusterListing,
) -> NodeIdentity:
    path = f"{directory}/{_FILE}"
    content = _parse(path, raw)
    cluster = bytes.fromhex(content["cluster"])
    same_terms = bool(listed.terms) and content.get("terms") == listed.terms
    if content["node"] != node or (cluster not in clusters and not same_terms):
        raise IdentityMismatch(
            f"data directory {directory!r} belongs to node {content['node']} of cluster {content['cluster']}, not to "
            f"node {node} of cluster {clusters[0].hex()}; start this node with its own directory, and with the same "
            "members, token and number of groups as before"
        )
    return NodeIdentity(
        filesystem,
        directory,
        cluster=cluster,
        node=node,
        uuid=bytes.fromhex(content["uuid"]),
        peers={int(peer): bytes.fromhex(uuid) for peer, uuid in content["peers"].items()},
        activated=bool(content["activated"]),
        protocol=content.get("protocol", RAFT),
        joined=bool(content.get("joined", False)),
        founding=bytes.fromhex(content.get("founding", "")),
        founded_ms=int(content.get("founded_ms", 0)),
        admitted_at=int(content.get("admitted_at", 0)),
        runs={int(incarnation): bytes.fromhex(life) for incarnation, life in content.get("runs", {}).items()},
        outdated=content.get("outdated", ""),
        name=content.get("name", ""),
        sealed=content["format"] == SEALED_FORMAT_VERSION,
        lives={
            int(peer): (int(number), bytes.fromhex(life)) for peer, (number, life) in content.get("lives", {}).items()
        },
        features={int(peer): frozenset(names) for peer, names in content.get("features", {}).items()},
        listed=ClusterListing(
            content.get("terms", ""), {int(one): address for one, address in content.get("addresses", {}).items()}
        ),
    )


def _parse(path: str, raw: bytes) -> dict[str, Any]:
    line, _, crc = raw.partition(b"\n")
    checksum = crc32c(line + b"\n")
    if crc != f"{checksum:08x}\n".encode():
        raise IdentityMismatch(f"{path} is damaged, and recreating it could let this node vote twice: {RESTORE}")
    content: dict[str, Any] = json.loads(line)
    if content.get("format") not in (FORMAT_VERSION, PROTOCOL_FORMAT_VERSION, SEALED_FORMAT_VERSION):
        known = f"{FORMAT_VERSION} to {SEALED_FORMAT_VERSION}"
        raise UnknownFormat(f"{path} has format {content.get('format')}; this build supports {known}")
    return content
