"""Tests status queries against a mock gRPC server."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from paramserver.admin import status
from paramserver.admin.status import NodeReport, UnreachableNode
from paramserver.v1 import paramserver_pb2, paramserver_pb2_grpc


class Admin(paramserver_pb2_grpc.AdminServicer):
    def Status(self, request: Any, context: Any) -> Any:
        group = paramserver_pb2.GroupState(group=1, replica=2, role="leader", term=4, commit_index=9, applied_index=8)
        if request.blocks:
            group.blocks.add(model=1, block=5, version=7, digest="ab")
        response = paramserver_pb2.NodeStatus(node=2, cluster=b"\x01\x02", incarnation=3, groups=[group])
        response.counters["steps"] = 11
        model = response.models.add(model=1, name="digits", open=True)
        model.ranks.add(rank=0, held=True)
        model.shards.add(group=1, first_block=5, blocks=1)
        return response


@pytest.fixture
def address() -> Iterator[str]:
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, options=(("grpc.so_reuseport", 0),))
        paramserver_pb2_grpc.add_AdminServicer_to_server(Admin(), server)  # type: ignore[no-untyped-call]
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


def test_ask_all_returns_reachable_and_unreachable_nodes(address: str) -> None:
    """The server's response becomes a NodeReport. An address without a listener becomes an UnreachableNode with
    the cause.
    """
    node, unreachable = status.ask_all((address, "127.0.0.1:1"), blocks=True, timeout_s=30)
    assert isinstance(node, NodeReport)
    assert (node.node, node.cluster, node.incarnation, node.counters) == (2, "0102", 3, {"steps": 11})
    group = node.group(1)
    assert group is not None
    assert group.leads
    assert (group.term, group.commit_index, group.applied_index) == (4, 9, 8)
    assert status.block_states((node, unreachable), 1) == {(1, 5): {2: status.BlockReport(1, 5, 7, "ab")}}
    assert node.models[0].shards == (status.ShardReport(1, 5, 1),)
    assert isinstance(unreachable, UnreachableNode)
    assert unreachable.cause == "connection refused: no server is listening"
    assert status.leaders((node, unreachable)) == {1: 2}


def test_server_without_the_status_rpc_is_reported_as_unreachable() -> None:
    """A gRPC server with no services is asked for its status. The result is an unreachable node with the cause
    UNIMPLEMENTED.
    """
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        response = status.ask(f"127.0.0.1:{port}", timeout_s=30)
        server.stop(None).wait()
    assert isinstance(response, UnreachableNode)
    assert response.cause.startswith("UNIMPLEMENTED: ")


def test_ask_all_without_addresses_returns_nothing() -> None:
    assert status.ask_all(()) == ()
