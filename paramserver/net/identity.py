"""Checks that a call has reached the cluster that the caller intended.

The caller puts the cluster's identity into the metadata of each call, and every service compares it with the identity
of its own cluster. A call without an identity is accepted, because older clients send none.

A field in every message would be easy to forget, and gRPC's interceptors do not run in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid

CLUSTER_METADATA_KEY = "paramserver-cluster-bin"
FOUNDING_METADATA_KEY = "paramserver-founding-bin"
ID_BYTES = 16
FOLDERS_MAX = 256
"""The most data directory ids that a caller may send. A cluster has fewer nodes than this."""
SHOWN = 12
"""How many characters of an id appear in messages."""

Metadata: TypeAlias = "tuple[tuple[str, bytes], ...]"


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The two ids of a cluster, and the known ids of its nodes' data directories (`folders`).

    `cluster` is derived from the initial members, the token and the number of groups, so a cluster that is recreated
    with the same flags has it too. `founding` is random, and tells the two apart (I8 one-founding).

    Releases before 0.10.0 know no `founding`, and a new cluster has none until its first election. If either side lacks
    it, two clusters count as the same if they have a data directory in common.
    """

    cluster: bytes
    folders: frozenset[bytes] = frozenset()
    founding: bytes = b""

    def begun_anew(self, other: ClusterIdentity) -> bool:
        """Return whether one cluster is a recreation of the other."""
        if self.cluster != other.cluster:
            return False
        if self.founding and other.founding:
            return self.founding != other.founding
        return bool(self.folders and other.folders) and self.folders.isdisjoint(other.folders)

    def __str__(self) -> str:
        return self.cluster.hex()[:SHOWN]

    def metadata(self) -> Metadata:
        named = ((CLUSTER_METADATA_KEY, self.cluster + b"".join(sorted(self.folders)[:FOLDERS_MAX])),)
        return (*named, (FOUNDING_METADATA_KEY, self.founding)) if self.founding else named


def named_in(metadata: Iterable[Any] | None) -> ClusterIdentity | None:
    """Return the cluster named in a call's metadata, or None. Raise `Refusal` if the value is malformed."""
    values = {key: value for key, value in metadata or ()}  # noqa: C416 (gRPC's metadata may look like a mapping)
    raw, founding = values.get(CLUSTER_METADATA_KEY), values.get(FOUNDING_METADATA_KEY, b"")
    if raw is None:
        return None
    if not isinstance(raw, bytes) or len(raw) % ID_BYTES or not ID_BYTES <= len(raw) <= ID_BYTES * (1 + FOLDERS_MAX):
        raise invalid(CLUSTER_METADATA_KEY, f"ids of {ID_BYTES} bytes, at most {1 + FOLDERS_MAX}", f"{len(raw)} bytes")
    if len(founding) not in (0, ID_BYTES):
        raise invalid(FOUNDING_METADATA_KEY, f"an id of {ID_BYTES} bytes", f"{len(founding)} bytes")
    ids = [raw[start : start + ID_BYTES] for start in range(0, len(raw), ID_BYTES)]
    return ClusterIdentity(ids[0], frozenset(ids[1:]), founding)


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
            f"cluster {here} was recreated: the server at {address} is not in the cluster that the caller knew",
            field="folders",
            hint="its previous models, ranks and sessions are gone; reconnect to use the new cluster",
        )
