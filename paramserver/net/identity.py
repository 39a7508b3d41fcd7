"""Checks that a call has reached the cluster that the caller intended.

A cluster's identity consists of the cluster id and the ids of its nodes' data directories. The caller puts this
identity into the metadata of each call, and every service compares it with the identity of its own cluster. A call
without an identity is accepted, because older clients send none. The data directory ids are compared only if each side
knows at least one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid

CLUSTER_METADATA_KEY = "paramserver-cluster-bin"
ID_BYTES = 16
FOLDERS_MAX = 256
"""The most data directory ids that a caller may send. A cluster has fewer nodes than this."""
SHOWN = 12
"""How many characters of an id appear in messages."""

Metadata: TypeAlias = "tuple[tuple[str, bytes], ...]"


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The id of a cluster, and the known ids of its nodes' data directories (`folders`).

    The cluster id is derived from the initial members, the token and the number of groups. A cluster that is recreated
    on the same addresses therefore has the same id. It is recognized because it shares no data directory with the old
    cluster. Replacing nodes one by one is not mistaken for this, because each replacement keeps the directories of the
    other nodes.
    """

    cluster: bytes
    folders: frozenset[bytes] = frozenset()

    def begun_anew(self, other: ClusterIdentity) -> bool:
        """Return whether one cluster is a recreation of the other: same id, but no data directory in common."""
        known = bool(self.folders and other.folders)
        return self.cluster == other.cluster and known and self.folders.isdisjoint(other.folders)

    def __str__(self) -> str:
        return self.cluster.hex()[:SHOWN]

    def metadata(self) -> Metadata:
        return ((CLUSTER_METADATA_KEY, self.cluster + b"".join(sorted(self.folders)[:FOLDERS_MAX])),)


def named_in(metadata: Iterable[Any] | None) -> ClusterIdentity | None:
    """Return the cluster named in a call's metadata, or None. Raise `Refusal` if the value is malformed."""
    raw = next((value for key, value in metadata or () if key == CLUSTER_METADATA_KEY), None)
    if raw is None:
        return None
    if not isinstance(raw, bytes) or len(raw) % ID_BYTES or not ID_BYTES <= len(raw) <= ID_BYTES * (1 + FOLDERS_MAX):
        raise invalid(CLUSTER_METADATA_KEY, f"ids of {ID_BYTES} bytes, at most {1 + FOLDERS_MAX}", f"{len(raw)} bytes")
    ids = [raw[start : start + ID_BYTES] for start in range(0, len(raw), ID_BYTES)]
    return ClusterIdentity(ids[0], frozenset(ids[1:]))


def checker(here: Callable[[], ClusterIdentity], address: str) -> Callable[[Any], None]:
    """Return a function that checks a call's metadata against `here()`, the cluster of the server at `address`."""
    return lambda metadata: check(named_in(metadata), here(), address)


def check(asked: ClusterIdentity | None, here: ClusterIdentity, address: str) -> None:
    """Raise `Refusal` if the call names a cluster other than `here`."""
    if asked is None:
        return
    if asked.cluster != here.cluster:
        raise Refusal(
            Reason.WRONG_CLUSTER,
            f"the server at {address} belongs to cluster {here}, and the call is for cluster {asked}",
            field="cluster",
            hint="another cluster was started at this address; reconnect with the intended cluster's addresses",
        )
    if asked.begun_anew(here):
        raise Refusal(
            Reason.WRONG_CLUSTER,
            f"cluster {here} was recreated: the server at {address} has none of the data directories the caller knew",
            field="folders",
            hint="its previous models, ranks and sessions are gone; reconnect to use the new cluster",
        )
