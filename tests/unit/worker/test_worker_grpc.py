"""Tests the client's real gRPC channels against in-process servers backed by the fake cluster."""

from __future__ import annotations

import asyncio
import queue
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import grpc
import numpy as np
import pytest
from grpc._cython import cygrpc

import paramserver
from paramserver import errors
from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.net.channels import open_async_channel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import Hello, encode_block
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.transport import channels
from paramserver.worker.transport.channels import GrpcStream
from paramserver.worker.transport.network import Method, PushMethod, StreamEnded
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, applied_once, gradients, initial, model_of, until


class GrpcNode(grpc.GenericRpcHandler):
    """One node of a fake cluster behind a socket."""

    def __init__(self, cluster: FakeCluster, node: int) -> None:
        self._cluster = cluster
        self._node = node
        self.server = self._start(0)

    def _start(self, port: int) -> grpc.Server:
        server = grpc.server(ThreadPoolExecutor(16), options=[("grpc.so_reuseport", 0)])
        server.add_generic_rpc_handlers((self,))
        self.port = server.add_insecure_port(f"127.0.0.1:{port}")
        server.start()
        return server

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def die(self) -> None:
        self._cluster.kill(self._node)
        self.server.stop(0).wait()

    def restart(self) -> None:
        self._cluster.restart(self._node)
        self.server = self._start(self.port)

    def service(self, call: Any) -> Any:
        name = call.method.removeprefix("/paramserver.v1.")
        if name in tuple(Method) and not (method := Method(name)).streams_responses:
            return grpc.unary_unary_rpc_method_handler(
                lambda request, context: self._guard(context, self._cluster.call, self.address, method, request),
                request_deserializer=method.request.FromString,
                response_serializer=lambda message: message.SerializeToString(),
            )
        if name in tuple(PushMethod):
            return grpc.stream_stream_rpc_method_handler(
                lambda frames, context: self._push(PushMethod(name), frames, context)
            )
        if name == "Data/Pull":
            return grpc.unary_stream_rpc_method_handler(self._pull, request_deserializer=pb.PullRequest.FromString)
        if name == "Watch/Announcements":
            return grpc.unary_stream_rpc_method_handler(
                self._watch,
                request_deserializer=pb.AnnouncementsRequest.FromString,
                response_serializer=lambda message: message.SerializeToString(),
            )
        return None

    def _guard(self, context: grpc.ServicerContext, function: Any, *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except Refusal as rejection:
            _abort(context, rejection)

    def _push(self, method: PushMethod, frames: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        responses: queue.Queue[Any] = queue.Queue()
        stream = self._cluster.push(self.address, method, responses.put)

        def take() -> None:
            try:
                for data in frames:
                    stream.take(data)
            except grpc.RpcError:
                pass

        threading.Thread(target=take, daemon=True).start()
        if not context.add_callback(lambda: responses.put(None)):
            return  # The call has ended already, so nothing would end the wait below.
        while (item := responses.get()) is not None:
            if isinstance(item, Refusal):
                _abort(context, item)
            yield item

    def _pull(self, request: Any, context: grpc.ServicerContext) -> Iterator[bytes]:
        for frame in self._guard(context, self._cluster.pull, self.address, request):
            yield encode_block(frame)

    def _watch(self, request: Any, context: grpc.ServicerContext) -> Iterator[Any]:
        announcements: queue.Queue[Any] = queue.Queue()
        self._guard(context, self._cluster.watch, self.address, announcements.put)
        if not context.add_callback(lambda: announcements.put(None)):
            return  # The call has ended already, so nothing would end the wait below.
        while (item := announcements.get()) is not None:
            if isinstance(item, Refusal):
                _abort(context, item)
            yield item


def _abort(context: grpc.ServicerContext, rejection: Refusal) -> None:
    context.set_trailing_metadata(((ERROR_METADATA_KEY, rejection.detail()),))
    context.abort(grpc.StatusCode[rejection.code], rejection.message)


@pytest.fixture
def grpc_nodes() -> Iterator[tuple[FakeCluster, list[GrpcNode]]]:
    cluster = FakeCluster()
    started = [GrpcNode(cluster, node) for node in cluster.addresses]
    for node, server in enumerate(started, start=1):
        cluster.addresses[node] = server.address
    yield cluster, started
    for server in started:
        server.server.stop(0)


def test_training_works_over_grpc(grpc_nodes: tuple[FakeCluster, list[GrpcNode]]) -> None:
    """Five steps are each applied once, and pulling a discarded version raises Gone."""
    cluster, started = grpc_nodes
    servers = ",".join(server.address for server in started)
    with paramserver.connect(servers, timeout=30) as client:
        model = model_of(client)
        assert np.array_equal(model.pull()["a"], initial()["a"])
        for step in range(5):
            after = model.push_pull(gradients(step)).result()
        assert after.versions == (5,) * BLOCKS
        with pytest.raises(errors.Gone) as caught:
            model.pull(version=1)
        assert caught.value.version == 5
        assert applied_once(cluster, 5)
        assert client.unreachable() == {}


def test_step_survives_a_killed_server_over_grpc(grpc_nodes: tuple[FakeCluster, list[GrpcNode]]) -> None:
    """A server dies before acknowledging a step. The client resends to the new leaders, and uses the server again
    after it restarts.
    """
    cluster, started = grpc_nodes
    with paramserver.connect([started[0].address], timeout=30) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.swallow_replies = BLOCKS
        future = model.push_pull(gradients(1))
        until(lambda: len(cluster.applied) == 2 * BLOCKS)
        started[0].die()
        for group in (0, 1):
            cluster.elect(group, 2)
        for group in (2, 3):
            cluster.elect(group, 5 - group)
        assert future.result().version == 2
        until(lambda: list(client.unreachable()) == [1])
        started[0].restart()
        cluster.elect(1, 1)
        assert model.push_pull(gradients(2)).result().version == 3
        assert applied_once(cluster, 3)
        until(lambda: client.unreachable() == {})


def test_error_details_survive_grpc_transport(grpc_nodes: tuple[FakeCluster, list[GrpcNode]]) -> None:
    """A second client claims a held rank. Its RankTaken error has the holder and the remaining lease."""
    _, started = grpc_nodes
    with paramserver.connect(started[1].address, timeout=30) as one, paramserver.connect(started[2].address) as other:
        model_of(one, ranks=2)
        with pytest.raises(errors.RankTaken) as caught:
            model_of(other, ranks=2)
        assert (caught.value.holder, caught.value.lease_ends_ms) == ("session 1", 7000)


def test_unreachable_server_gives_a_one_line_error() -> None:
    """The error names the address. The 3 s timeout lets the connection failure arrive even on a busy machine."""
    with pytest.raises(errors.Unavailable, match=r"no server responded within 3 s \(127.0.0.1:1: ") as caught:
        paramserver.connect("127.0.0.1:1", timeout=3)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("announced", ["during the wait", "with the failure"])
def test_a_push_to_a_dead_server_waits_for_the_next_leader(announced: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The push does not retry the dead server early, and never waits once it knows another leader."""
    monkeypatch.setattr(channels, "DISCONNECTED_MS", 3_600_000)

    async def waits_s(dead: str, successor: str) -> list[float]:
        network, routes, moved, waits = channels.GrpcNetwork(), Routes(), asyncio.Event(), []
        push, suspect, wait = network.push, routes.suspect, routes.wait_for_news

        def announce() -> None:
            routes.learn(group=1, term=2, address=successor)

        def pushed(address: str, method: PushMethod) -> Any:
            if address == successor:
                moved.set()
            return push(address, method)

        def waited(group: int, timeout_s: float | None = None) -> Any:
            if timeout_s is not None and not moved.is_set():
                waits.append(timeout_s)
                asyncio.get_running_loop().call_soon(announce)
            return wait(group, timeout_s)

        network.push, routes.wait_for_news = pushed, waited
        if announced == "with the failure":
            routes.suspect = lambda route: (announce(), suspect(route))
        routes.learn(group=1, term=1, address=dead)
        hello = Hello(cluster=bytes(16), group=1, model=1, generation=1, placement_epoch=1)
        pusher = GroupPusher(1, network=network, routes=routes, owner=Mock(hello=lambda _: hello))
        pusher.start()
        await moved.wait()
        await pusher.close()
        await network.close()
        return waits

    with socket.socket() as first, socket.socket() as second:
        for one in (first, second):
            one.bind(("127.0.0.1", 0))
        thread = LoopThread("test")
        try:
            waits = thread.submit(waits_s(*(f"127.0.0.1:{one.getsockname()[1]}" for one in (first, second)))).result()
        finally:
            thread.stop()
    assert [one >= 3600 for one in waits] == [True] * (announced == "during the wait")


@pytest.mark.parametrize("wrapped", [True, False])
def test_a_failed_write_keeps_the_servers_status(wrapped: bool) -> None:
    """This relies on gRPC's private `_cython_call`. If the unwrapped case fails, gRPC no longer needs the wrapper."""
    failed = threading.Event()

    class FailingWrites:
        def __init__(self, call: Any) -> None:
            self.call = call

        def __getattr__(self, name: str) -> Any:
            return getattr(self.call, name)

        async def send_serialized_message(self, _: bytes) -> None:
            failed.set()
            raise cygrpc.InternalError("the stream has ended")

    def reject(_: Any, context: grpc.ServicerContext) -> None:
        failed.wait()
        _abort(context, Refusal(Reason.NOT_FOUND, "no such model"))

    async def status(port: int) -> grpc.StatusCode:
        async with open_async_channel(f"127.0.0.1:{port}") as channel:
            call = channel.stream_stream("/test/Push")()
            call._cython_call = FailingWrites(call._cython_call)
            with pytest.raises(StreamEnded if wrapped else grpc.aio.AioRpcError):
                await (GrpcStream(call) if wrapped else call).write(b"")
            return await call.code()

    handler = grpc.method_handlers_generic_handler("test", {"Push": grpc.stream_stream_rpc_method_handler(reject)})
    server = grpc.server(ThreadPoolExecutor(1), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    thread = LoopThread("test")
    try:
        assert thread.submit(status(port)).result().name == ("NOT_FOUND" if wrapped else "INTERNAL")
    finally:
        failed.set()
        thread.stop()
        server.stop(0).wait()
