"""Which cluster a list of servers means."""

from __future__ import annotations

from itertools import permutations

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.net.one_cluster import one_cluster
from paramserver.v1 import paramserver_pb2 as pb

A, B = b"a" * 16, b"b" * 16


def described(cluster: bytes, *addresses: str, life: bytes = b"1") -> pb.ClusterDescription:
    nodes = [
        pb.NodeDescription(node=node, address=address, node_uuid=life * 15 + bytes([node]))
        for node, address in enumerate(addresses, start=1)
    ]
    return pb.ClusterDescription(cluster=cluster, nodes=nodes)


def meant(answers: dict[str, pb.ClusterDescription]) -> bytes:
    """The same whoever answers first."""
    found = {one_cluster(dict(order)).cluster for order in permutations(answers.items())}
    assert len(found) == 1
    return found.pop()


def refused(answers: dict[str, pb.ClusterDescription]) -> str:
    said = set()
    for order in permutations(answers.items()):
        with pytest.raises(Refusal) as raised:
            one_cluster(dict(order))
        assert raised.value.reason is Reason.INVALID
        said.add(raised.value.message)
    assert len(said) == 1
    return said.pop()


def test_servers_of_one_cluster() -> None:
    whole = described(A, "x:1", "y:1", "z:1")
    assert meant({"x:1": whole, "y:1": whole, "alias:1": whole}) == A


def test_the_newest_description_counts() -> None:
    """A server that waits to be admitted has folders of nobody, and no addresses."""
    waiting = pb.ClusterDescription(cluster=A, nodes=[pb.NodeDescription(node=1), pb.NodeDescription(node=2)])
    newer = described(A, "x:1", "y:1")
    newer.directory = 7
    for answers in permutations({"w:1": waiting, "x:1": newer}.items()):
        assert one_cluster(dict(answers)).directory == 7


def test_an_address_that_a_node_should_have_was_given_away() -> None:
    whole = described(A, "x:1", "y:1", "z:1")
    assert meant({"x:1": whole, "y:1": whole, "z:1": described(B, "z:1")}) == A


def test_two_clusters_are_told_apart() -> None:
    said = refused({"x:1": described(A, "x:1", "y:1"), "y:1": described(A, "x:1", "y:1"), "z:1": described(B, "z:1")})
    assert said.endswith(f"x:1 to {A.hex()[:12]}, y:1 to {A.hex()[:12]}, z:1 to {B.hex()[:12]}")


def test_two_lives_of_a_cluster_are_told_apart_by_their_folders() -> None:
    before, now = described(A, "x:1", "y:1", life=b"\x11"), described(A, "x:1", "y:1", life=b"\x22")
    said = refused({"x:1": before, "y:1": now})
    assert "with data directories 111111+111111" in said
    assert "with data directories 222222+222222" in said
