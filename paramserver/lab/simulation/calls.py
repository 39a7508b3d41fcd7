"""Simulates RPCs between processes by calling a server's real handlers without gRPC or sockets.

Each direction of a call delivers in order. A broken connection ends the call at each end separately, and the client may
notice only at its deadline. Handlers receive a context like gRPC's, and clients receive errors as `Refusal` exceptions.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio

from paramserver.common.errors import ERROR_METADATA_KEY, Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.loop import VirtualLoop
from paramserver.consensus.simulation.profile import between
from paramserver.lab.simulation.line import Hosts, Line
from paramserver.net.identity import Metadata
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, decode_block
from paramserver.wire.runs import RUN_BYTES_MAX
from paramserver.worker.transport.lane_ports import LanePort
from paramserver.worker.transport.network import READS, Method, PushMethod, StreamEnded
from paramserver.worker.transport.prepared_connections import PreparedConnection, open_connection


def unavailable(why: str) -> Refusal:
    """Return the error that gRPC reports for a missing connection."""
    return Refusal.from_detail("UNAVAILABLE", why, None)


class Service:
    """The RPC handlers and the event loop of one running server process."""

    def __init__(self, loop: VirtualLoop, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        self.loop = loop
        self._handlers = handlers

    def method(self, name: str) -> Any:
        details = SimpleNamespace(method=name, invocation_metadata=())
        return next((found for one in self._handlers if (found := one.service(details)) is not None), None)


class ServerContext:
    """The handler's end of a call. It mimics `grpc.aio.ServicerContext`."""

    def __init__(self, call: Call, timeout_s: float | None, metadata: Metadata) -> None:
        self._call = call
        self._metadata = metadata
        self._loop = asyncio.get_running_loop()
        self._deadline = None if timeout_s is None else self._loop.time() + timeout_s
        self._requests: deque[bytes] = deque()
        self._done = False
        self._arrived = asyncio.Event()

    def take(self, data: bytes | None) -> None:
        """Queue a request. None marks the end of the client's stream."""
        if data is None:
            self._done = True
        else:
            self._requests.append(data)
        self._arrived.set()

    async def read(self) -> Any:
        while not self._requests:
            if self._done:
                return grpc.aio.EOF
            self._arrived.clear()
            await self._arrived.wait()
        return self._requests.popleft()

    async def write(self, data: Any) -> None:
        self._call.say(lambda client: client.took(bytes(data)), len(data))

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    async def send_initial_metadata(self, metadata: Any) -> None:
        return None

    async def abort(self, code: grpc.StatusCode, details: str = "", metadata: Any = ()) -> None:
        raw = next((value for key, value in metadata if key == ERROR_METADATA_KEY), None)
        self._call.say(lambda client: client.ended(Refusal.from_detail(code.name, details, raw)))
        raise grpc.aio.AbortError

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - self._loop.time())


class ClientEnd:
    """The caller's end of a call, on the caller's loop."""

    def __init__(self) -> None:
        self._replies: deque[bytes] = deque()
        self._ended = False
        self._refusal: Refusal | None = None
        self._changed = asyncio.Event()

    def took(self, data: bytes) -> None:
        if not self._ended:
            self._replies.append(data)
            self._changed.set()

    def ended(self, refusal: Refusal | None) -> None:
        if not self._ended:
            self._ended, self._refusal = True, refusal
            self._changed.set()

    @property
    def over(self) -> bool:
        return self._ended

    async def reply(self) -> bytes | None:
        """Return the next response, or None after the last. Raises Refusal."""
        while not self._replies:
            if self._ended:
                if self._refusal is not None:
                    raise self._refusal
                return None
            self._changed.clear()
            await self._changed.wait()
        return self._replies.popleft()


class Call:
    """One call, over its own simulated connection."""

    def __init__(
        self,
        caller: Caller,
        node: NodeId,
        method: str,
        timeout_s: float | None,
        metadata: Metadata = (),
        *,
        lame: bool = False,
    ) -> None:
        self.client = ClientEnd()
        self.random, self.run_bytes_max = caller.random, caller.run_bytes_max
        self._metadata = metadata
        self._caller = caller
        self._context: ServerContext | None = None
        self._task: asyncio.Task[None] | None = None
        self._early: list[bytes | None] = []
        host = caller.cluster.nodes[node]
        self._line = Line(
            caller.cluster,
            host,
            caller.random,
            rank_told=lambda: caller.later(0, lambda: self.client.ended(unavailable("the connection broke"))),
            server_told=self._hang_up,
            lame=lame,
        )
        caller.keep(self._line)
        if self._line.broken:
            delay = between(caller.random, caller.cluster.network.profile.delay_us)
            caller.later(delay, lambda: self.client.ended(unavailable("connection refused")))
            return
        self._line.up(f"{caller.name} calls {method}", lambda: self._arrive(node, method, timeout_s))

    def send(self, data: bytes | None) -> None:
        self._line.up("", lambda: self._take(data), len(data or b""))

    def close(self) -> None:
        """Cancel the call from the caller's side."""
        self._line.close()

    # --- in the server's process

    def _arrive(self, node: NodeId, method: str, timeout_s: float | None) -> None:
        service = self._caller.service(node)
        handler = (
            service.method(method if method.startswith("/") else Method(method).path) if service is not None else None
        )
        if service is None or handler is None:
            self.say(lambda client: client.ended(unavailable("not serving yet")))
            return
        with service.loop.running():
            self._context = ServerContext(self, timeout_s, self._metadata)
            self._task = service.loop.create_task(self._serve(handler, self._context), name=method)
        for data in self._early:
            self._context.take(data)

    def _take(self, data: bytes | None) -> None:
        if self._context is None:
            self._early.append(data)
        else:
            self._context.take(data)

    async def _serve(self, handler: Any, context: ServerContext) -> None:
        try:
            if handler.unary_unary is not None:
                answer = await handler.unary_unary(await context.read(), context)
                await context.write(answer)
            elif handler.unary_stream is not None:
                await handler.unary_stream(await context.read(), context)
            else:
                await handler.stream_stream(None, context)
        except grpc.aio.AbortError:
            return
        self.say(lambda client: client.ended(None))

    def _hang_up(self) -> None:
        if self._task is not None:
            self._task.cancel()

    # --- to the caller

    def say(self, what: Callable[[ClientEnd], None], size: int = 0) -> None:
        self._line.down(lambda: self._caller.later(0, lambda: what(self.client)), size)


class Caller:
    """A worker or node that makes calls.

    `later` runs a function in the calling process. `service(node)` returns the node's current handlers. `keep` is
    called with every new connection. `find` returns the node at an address, or raises `Refusal`. `run_bytes_max` limits
    the runs of its pushes.
    """

    def __init__(
        self,
        cluster: Hosts,
        name: str,
        source: random.Random,
        *,
        later: Callable[[int, Callable[[], None]], None],
        service: Callable[[NodeId], Service | None],
        keep: Callable[[Line], None],
        find: Callable[[str], NodeId] | None = None,
        run_bytes_max: int = RUN_BYTES_MAX,
    ) -> None:
        self.run_bytes_max = run_bytes_max
        self.find = find or node_of
        self.cluster = cluster
        self.name = name
        self.random = source
        self.later = later
        self.service = service
        self.keep = keep

    async def unary(
        self, node: NodeId, method: str, request: bytes, timeout_s: float, metadata: Metadata = ()
    ) -> bytes:
        """Make a unary call and return the response. Raises Refusal."""
        call = Call(self, node, method, timeout_s, metadata)
        call.send(request)
        call.send(None)
        try:
            async with asyncio.timeout(timeout_s):
                answer = await call.client.reply()
        except TimeoutError:
            raise Refusal.from_detail("DEADLINE_EXCEEDED", f"no answer within {timeout_s:g} s", None) from None
        finally:
            call.close()
        if answer is None:
            raise unavailable("the call ended without an answer")
        return answer


class SimulatedPushCall:
    """A simulated `paramserver.worker.transport.network.PushCall`."""

    lane_port: LanePort | None = None

    def __init__(self, call: Call) -> None:
        self._call = call

    @property
    def run_bytes(self) -> int:
        """A random size for each run, so that ranks and retries cut their steps differently."""
        return self._call.run_bytes_max >> self._call.random.choice((0, 0, 8, 9, 10, 22))

    async def write(self, data: bytes) -> None:
        if self._call.client.over:
            raise StreamEnded
        self._call.send(data)
        await asyncio.sleep(0)

    async def read(self) -> bytes | None:
        return await self._call.client.reply()

    def cancel(self) -> None:
        self._call.close()


class _ByteStream:
    """A simulated `paramserver.worker.transport.prepared_connections.Call`."""

    def __init__(self, call: Call) -> None:
        self._call = call

    async def write(self, data: bytes) -> None:
        self._call.send(data)

    async def read(self) -> bytes | None:
        return await self._call.client.reply()

    def cancel(self) -> None:
        self._call.close()


class SimulatedNetwork:
    """A simulated `paramserver.worker.transport.network.Network`. Node 3 has the address `node3:7000`."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.metadata: Callable[[], Metadata] = tuple

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        data, metadata = request.SerializeToString(), self.metadata()
        return method.response.FromString(
            await self._caller.unary(self._caller.find(address), method, data, timeout_s, metadata)
        )

    def push(self, address: str, method: PushMethod) -> SimulatedPushCall:
        return SimulatedPushCall(Call(self._caller, self._caller.find(address), method, None, self.metadata()))

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        async for data in self._replies(address, READS[request.DESCRIPTOR.name], request, timeout_s):
            yield decode_block(data)

    async def prepare_lookups(self, address: str, model: pb.PreparedModel) -> PreparedConnection | None:
        try:
            call = Call(self._caller, self._caller.find(address), Method.PREPARE_LOOKUPS, None, self.metadata())
        except Refusal:
            return None
        return await open_connection(address, _ByteStream(call), model)

    async def announcements(self, address: str, request: Any) -> AsyncGenerator[Any]:
        async for data in self._replies(address, Method.ANNOUNCEMENTS, request, None):
            yield pb.Announcement.FromString(data)

    async def _replies(self, address: str, method: str, request: Any, timeout_s: float | None) -> AsyncGenerator[bytes]:
        call = Call(self._caller, self._caller.find(address), method, timeout_s, self.metadata())
        call.send(request.SerializeToString())
        call.send(None)
        try:
            while (data := await call.client.reply()) is not None:
                yield data
        finally:
            call.close()

    def reachable(self, address: str) -> bool:
        try:
            return self._caller.cluster.nodes[self._caller.find(address)].running
        except Refusal:
            return False

    async def close(self) -> None:
        return None


def address_of(node: NodeId) -> str:
    return f"node{node}:7000"


def node_of(address: str) -> NodeId:
    return int(address.removeprefix("node").removesuffix(":7000"))
