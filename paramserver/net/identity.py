"""Which cluster a call is for: its caller names it in the metadata of the call, and every service compares.

Owns the form of that name and the comparison. Invariants: a call that names no cluster is for any (clients of the
release before name none); a part that one of the two does not know is not compared. Must not know: gRPC, who calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from paramserver.common.errors import Reason, Refusal, invalid

CLUSTER_METADATA_KEY = "paramserver-cluster-bin"
ID_BYTES = 16
FOLDERS_MAX = 256
"""Data folders that a caller may name; a cluster has fewer nodes."""
SHOWN = 12
"""Characters of an id in messages."""

Metadata: TypeAlias = "tuple[tuple[str, bytes], ...]"


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """`cluster`: the id that follows from members, token and number of groups. `folders`: ids of its nodes' data
    folders, as far as they are known. A cluster that was begun anew on the same addresses has the same id and none of
    the folders; one whose nodes were replaced in turn still has some of them."""

    cluster: bytes
    folders: frozenset[bytes] = frozenset()

    def begun_anew(self, other: ClusterIdentity) -> bool:
        """The same members, but not one data folder in common."""
        known = bool(self.folders and other.folders)
        return self.cluster == other.cluster and known and self.folders.isdisjoint(other.folders)

    def __str__(self) -> str:
        return self.cluster.hex()[:SHOWN]

    def metadata(self) -> Metadata:
        return ((CLUSTER_METADATA_KEY, self.cluster + b"".join(sorted(self.folders)[:FOLDERS_MAX])),)


def named_in(metadata: Iterable[Any] | None) -> ClusterIdentity | None:
    """The cluster that a call names; None: any. Raises `Refusal`."""
    raw = next((value for key, value in metadata or () if key == CLUSTER_METADATA_KEY), None)
    if raw is None:
        return None
    if not isinstance(raw, bytes) or len(raw) % ID_BYTES or not ID_BYTES <= len(raw) <= ID_BYTES * (1 + FOLDERS_MAX):
        raise invalid(CLUSTER_METADATA_KEY, f"ids of {ID_BYTES} bytes, at most {1 + FOLDERS_MAX}", f"{len(raw)} bytes")
    ids = [raw[start : start + ID_BYTES] for start in range(0, len(raw), ID_BYTES)]
    return ClusterIdentity(ids[0], frozenset(ids[1:]))


def checker(here: Callable[[], ClusterIdentity], address: str) -> Callable[[Any], None]:
    """Of the metadata of calls to the server at `address`, which is of cluster `here()`."""
    return lambda metadata: check(named_in(metadata), here(), address)


def check(asked: ClusterIdentity | None, here: ClusterIdentity, address: str) -> None:
    """Raises `Refusal` unless the call is for cluster `here`."""
    if asked is None:
        return
    if asked.cluster != here.cluster:
        raise Refusal(
            Reason.WRONG_CLUSTER,
            f"the server at {address} belongs to cluster {here}, and the call is for cluster {asked}",
            field="cluster",
            hint="another cluster was started at this address: name servers of the one you mean, and connect again",
        )
    if asked.begun_anew(here):
        raise Refusal(
            Reason.WRONG_CLUSTER,
            f"cluster {here} was begun anew: the server at {address} has none of the data folders that the caller knew",
            field="folders",
            hint="its models, ranks and sessions of before are gone: connect again to use it as it is now",
        )
