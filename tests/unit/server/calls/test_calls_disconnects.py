"""Clients that disconnect from a real gRPC server cause no server error and leak no resources."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from typing import Any

import grpc
import grpc.aio
import pytest

from paramserver.net.channels import open_async_channel
from paramserver.server.calls import handlers as calls_module
from paramserver.server.calls.admission import Admission
from paramserver.server.calls.handlers import MethodHandlers
from paramserver.server.calls.limits import Limits
from paramserver.server.observe.counters import Counters
from paramserver.v1 import paramserver_pb2 as pb

PIECE = bytes(64 << 10)
# The client runs in its own process, so that it can disconnect before the server's event loop notices.
CLIENT = """
import asyncio, contextlib, grpc.aio, os, signal, sys
from paramserver.net.channels import open_async_channel

async def once(address, method, disconnect, deadline_s):
    channel = open_async_channel(address, (("grpc.use_local_subchannel_pool", 1),))
    await channel.channel_ready()
    timeout_s = deadline_s if disconnect == "deadline" else None
    if method == "Pull":
        call = channel.unary_stream("/t.S/Pull")(b"", timeout=timeout_s)
    else:
        call = channel.stream_stream("/t.S/Push")(timeout=timeout_s)
    began = False
    # On a slow machine the deadline has passed.
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        if method == "Push":
            await call.write(b"x")
        began = bool(await call.read())
    if disconnect == "deadline":
        await call.code()
    elif disconnect == "cancel":
        await asyncio.sleep(0.01)
        call.cancel()
    elif disconnect == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    await channel.close()
    return began

async def main(address, method, disconnect):
    deadline_s = 0.2
    for _ in range(3):
        if not await once(address, method, disconnect, deadline_s):
            deadline_s *= 5  # the deadline must expire during a write, not before the first

asyncio.run(main(*sys.argv[1:]))
"""


class Watched(Admission):
    """Admission control that sets `left` whenever a call ends."""

    def __init__(self) -> None:
        super().__init__(Limits())
        self.left = asyncio.Event()

    def leave(self, peer: str) -> None:
        super().leave(peer)
        self.left.set()


class Server:
    """A gRPC server that writes to each stream forever."""

    def __init__(self) -> None:
        self.counters, self.admission = Counters(), Watched()
        self.streams = 0
        calls = MethodHandlers(self.counters, self.admission)
        methods = {"Pull": calls.server_stream(pb.PullRequest, self._pull), "Push": calls.stream(self._push)}
        self.server = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
        self.server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.S", methods),))
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    async def _pull(self, _: Any, context: Any) -> None:
        await self._write(context)

    async def _push(self, context: Any) -> None:
        await context.read()
        await self._write(context)

    async def _write(self, context: Any) -> None:
        self.streams += 1
        while True:
            await context.write(PIECE)

    async def wait_until_idle(self) -> None:
        """Wait until no call is active."""
        while self.admission.calls:
            self.admission.left.clear()
            await self.admission.left.wait()


@pytest.mark.parametrize("method", ["Pull", "Push"])
@pytest.mark.parametrize("disconnect", ["deadline", "cancel", "close", "kill"])
def test_client_disconnect_during_a_write_is_not_an_internal_error(
    disconnect: str, method: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The client times out, cancels, closes or is killed. The server logs no warning, because gRPC's
    ExecuteBatchError after a disconnect is not an internal error.
    """

    async def scenario() -> None:
        server = Server()
        await server.server.start()
        arguments = (server.address, method, disconnect)
        client = await asyncio.create_subprocess_exec(sys.executable, "-c", CLIENT, *arguments)
        assert await client.wait() == (-signal.SIGKILL if disconnect == "kill" else 0)
        await server.wait_until_idle()
        await server.server.stop(0)
        assert server.streams >= 1
        assert server.admission.connections == 0
        assert set(server.counters.all()) <= {"calls_broken_off"}

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    assert caplog.text == ""


def test_server_shutdown_during_a_write_logs_no_handler_failure(caplog: pytest.LogCaptureFixture) -> None:
    """The server stops while it streams to a client. The call is released and is not counted as an internal error."""

    async def scenario() -> None:
        server = Server()
        await server.server.start()
        async with open_async_channel(server.address) as channel:
            call: Any = channel.unary_stream("/t.S/Pull")(b"")
            assert await call.read() == PIECE
            await server.server.stop(0)
            await server.wait_until_idle()
        assert set(server.counters.all()) <= {"calls_broken_off"}

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    assert "handler failed" not in caplog.text


def test_failed_write_to_a_connected_client_is_an_internal_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A write fails although the client is still connected. The server logs the cause and responds with INTERNAL."""
    monkeypatch.setattr(calls_module, "GONE_MS", 10)

    class Context:
        status: grpc.StatusCode | None = None

        def peer(self) -> str:
            return "ipv4:127.0.0.1:9"

        async def write(self, data: bytes) -> None:
            raise grpc.aio.InternalError("Failed grpc_call_start_batch: 8")

        async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> None:
            self.status = code
            raise grpc.aio.AbortError(details)

    async def handler(context: Any) -> None:
        await context.write(b"")

    async def scenario() -> None:
        counters, context = Counters(), Context()
        with pytest.raises(grpc.aio.AbortError, match="a bug in the server"):
            await MethodHandlers(counters).stream(handler).stream_stream(None, context)
        assert context.status is grpc.StatusCode.INTERNAL
        assert counters.all() == {"calls_broken_off": 1, "refused_internal": 1}

    asyncio.run(scenario())
    assert "start_batch: 8" in caplog.text
