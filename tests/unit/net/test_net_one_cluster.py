"""Deciding which cluster a list of server addresses refers to."""

from __future__ import annotations

from itertools import permutations

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.net.one_cluster import Search
from paramserver.v1 import paramserver_pb2 as pb

A, B = b"a" * 16, b"b" * 16


def described(cluster: bytes, *addresses: str, life: bytes = b"1") -> pb.ClusterDescription:
    nodes = [
        pb.NodeDescription(node=node, address=address, node_uuid=life * 15 + bytes([node]))
        for node, address in enumerate(addresses, start=1)
    ]
    return pb.ClusterDescription(cluster=cluster, nodes=nodes)


def one_cluster(answers: dict[str, pb.ClusterDescription | None], **options) -> pb.ClusterDescription | None:
    """Deliver the responses in order, until the search needs no more."""
    search = Search(answers, **options)
    for host, description in answers.items():
        if not search.is_settled:
            search.add(host, description)
    return search.result()


def named(name: str, description: pb.ClusterDescription) -> pb.ClusterDescription:
    description.name = name
    return description


def selected_cluster(answers: dict[str, pb.ClusterDescription], **options) -> bytes:
    """Return the ID of the selected cluster, and check that the order of responses does not matter."""
    cluster_ids = {one_cluster(dict(order), **options).cluster for order in permutations(answers.items())}
    assert len(cluster_ids) == 1
    return cluster_ids.pop()


def rejection_message(answers: dict[str, pb.ClusterDescription], **options) -> str:
    """Return the error message, and check that the order of responses does not matter."""
    reported = set()
    for order in permutations(answers.items()):
        with pytest.raises(Refusal) as raised:
            one_cluster(dict(order), **options)
        assert raised.value.reason is Reason.INVALID
        reported.add(raised.value.message)
    assert len(reported) == 1
    return reported.pop()


def test_servers_of_the_same_cluster_are_accepted() -> None:
    description = described(A, "x:1", "y:1", "z:1")
    assert selected_cluster({"x:1": description, "y:1": description, "alias:1": description}) == A


def test_newest_cluster_description_is_selected() -> None:
    """A server that is waiting to join knows no addresses or data directories. A member's newer description wins in
    either order.
    """
    waiting = pb.ClusterDescription(cluster=A, nodes=[pb.NodeDescription(node=1), pb.NodeDescription(node=2)])
    newer = described(A, "x:1", "y:1")
    newer.directory = 7
    for answers in permutations({"w:1": waiting, "x:1": newer}.items()):
        assert one_cluster(dict(answers)).directory == 7


def test_member_address_reused_by_another_cluster_is_ignored() -> None:
    description = described(A, "x:1", "y:1", "z:1")
    assert selected_cluster({"x:1": description, "y:1": description, "z:1": described(B, "z:1")}) == A


def test_servers_of_two_clusters_are_rejected_with_their_ids() -> None:
    reported = rejection_message(
        {"x:1": described(A, "x:1", "y:1"), "y:1": described(A, "x:1", "y:1"), "z:1": described(B, "z:1")}
    )
    assert reported.endswith(f"x:1 to {A.hex()[:12]}, y:1 to {A.hex()[:12]}, z:1 to {B.hex()[:12]}")


def test_the_error_about_two_clusters_has_the_names_that_the_caller_can_state() -> None:
    reported = rejection_message({"x:1": named("prod", described(A, "x:1")), "z:1": described(B, "z:1")})
    assert reported.endswith(f"x:1 to {A.hex()[:12]} ('prod'), z:1 to {B.hex()[:12]}")


def test_recreated_cluster_is_distinguished_by_data_directories() -> None:
    """Two servers report the same cluster ID but different data directories. The error lists both sets."""
    before, now = described(A, "x:1", "y:1", life=b"\x11"), described(A, "x:1", "y:1", life=b"\x22")
    reported = rejection_message({"x:1": before, "y:1": now})
    assert "with data directories 111111+111111" in reported
    assert "with data directories 222222+222222" in reported


def test_one_host_that_lists_all_others_as_its_former_members_is_not_believed() -> None:
    leftover, new = described(B, "x:1", "y:1", "z:1"), described(A, "y:1", "z:1")
    assert "different clusters" in rejection_message({"x:1": leftover, "y:1": new, "z:1": new})


def test_a_name_selects_its_cluster_among_any_hosts() -> None:
    wanted, other = named("prod", described(A, "x:1")), named("staging", described(B, "x:1", "y:1", "z:1"))
    assert selected_cluster({"x:1": wanted, "y:1": other, "z:1": other}, name="prod") == A
    assert rejection_message({"y:1": other, "z:1": described(A, "z:1")}, name="prod") == (
        "no server that responds has the cluster name 'prod': y:1 belongs to the cluster 'staging', "
        "z:1 belongs to a cluster without a name"
    )


def test_the_callers_own_cluster_is_selected_among_others() -> None:
    answers = {"x:1": described(A, "x:1"), "y:1": described(B, "y:1"), "z:1": described(B, "y:1")}
    assert selected_cluster(answers, is_own=lambda description: description.cluster == A) == A
