"""Every RPC method rejects calls that are meant for another cluster or for an earlier incarnation of this one."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.admin.requests import Admin, RequestRejected
from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.lab.cluster import Cluster
from paramserver.net.channels import open_channel
from paramserver.net.identity import ClusterIdentity, Metadata
from paramserver.v1 import paramserver_pb2 as pb
from tests.process.small import SMALL

METHODS = [
    (service.full_name, method.name)
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
STREAMS = ("PushPull", "Initialize")
Code = grpc.StatusCode


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, options=SMALL) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture(scope="module")
def channel(cluster: Cluster) -> Iterator[grpc.Channel]:
    with open_channel(cluster.addresses[1]) as opened:
        yield opened


@pytest.fixture(scope="module")
def here(channel: grpc.Channel) -> pb.ClusterDescription:
    """The description of the running cluster."""
    ask: Any = channel.unary_unary(
        "/paramserver.v1.Catalogue/DescribeCluster", response_deserializer=pb.ClusterDescription.FromString
    )
    return ask(b"", timeout=30)


def rejection_of(channel: grpc.Channel, service: str, method: str, metadata: Metadata) -> Refusal | None:
    """Send an empty request. Return the rejection, or None if the server accepts it."""
    path = f"/{service}/{method}"
    call: Any
    if method in STREAMS:
        call = channel.stream_stream(path)(iter([b""]), timeout=30, metadata=metadata)
    else:
        call = channel.unary_stream(path)(b"", timeout=30, metadata=metadata)
    try:
        next(iter(call), None)
    except grpc.RpcError as raised:
        error: Any = raised
        detail = dict(error.trailing_metadata() or ()).get(ERROR_METADATA_KEY)
        return Refusal.from_detail(error.code().name, error.details() or "", detail)
    return None


@pytest.mark.parametrize(("service", "method"), METHODS)
def test_every_method_rejects_calls_for_another_cluster(channel: grpc.Channel, service: str, method: str) -> None:
    rejection = rejection_of(channel, service, method, ClusterIdentity(b"another cluster.").metadata())
    assert rejection is not None
    assert (rejection.reason, rejection.code) == (Reason.WRONG_CLUSTER, "FAILED_PRECONDITION")
    assert f"the call is for cluster {b'another cluster.'.hex()[:12]}" in rejection.message


@pytest.mark.parametrize("method", ["DescribeCluster", "ListModels"])
def test_call_with_matching_or_no_cluster_identity_is_served(
    channel: grpc.Channel, here: pb.ClusterDescription, method: str
) -> None:
    """The server accepts calls with its own cluster identity, and calls without one, which older clients send."""
    directory_ids = frozenset(node.node_uuid for node in here.nodes)
    assert b"" not in directory_ids
    for metadata in (
        (),
        ClusterIdentity(here.cluster).metadata(),
        ClusterIdentity(here.cluster, directory_ids).metadata(),
    ):
        assert rejection_of(channel, "paramserver.v1.Catalogue", method, metadata) is None


@pytest.mark.parametrize("name", [b"", b"short", bytes(16 * 300)])
def test_malformed_cluster_identity_is_rejected(channel: grpc.Channel, name: bytes) -> None:
    metadata = (("paramserver-cluster-bin", name),)
    rejection = rejection_of(channel, "paramserver.v1.Catalogue", "ListModels", metadata)
    assert rejection is not None
    assert (rejection.reason, rejection.field) == (Reason.INVALID, "paramserver-cluster-bin")


def test_client_detects_recreated_cluster() -> None:
    """The server is wiped and restarted with the same configuration, so the cluster ID stays the same. Calls from
    old clients fail and leave the new cluster's model untouched.
    """
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=20) as old:
        zeros = {"w": np.zeros(8, np.float32)}
        options: Any = {"optimizer": paramserver.sgd(1.0), "ranks": 1, "rank": 0, "initial": zeros}
        model = old.model("mine", {"w": (8,)}, **options)
        admin = Admin([cluster.endpoints])
        admin.members()
        cluster.kill(1)
        shutil.rmtree(cluster.data_folder(1))
        cluster.start_server(1)
        with paramserver.connect(cluster.endpoints) as new:
            assert new.cluster == old.cluster
            new.model("mine", {"w": (8,)}, **options).close()
            for call in (old.models, lambda: old.delete("mine"), lambda: model.push_pull(zeros).result()):
                with pytest.raises(paramserver.errors.FailedPrecondition, match="was recreated"):
                    call()
            for request in (admin.members, lambda: admin.restore_tokens([])):
                with pytest.raises(RequestRejected, match="was recreated"):
                    request()
            assert [(listed.name, listed.ranks_held) for listed in new.models()] == [("mine", 0)]
