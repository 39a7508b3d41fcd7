"""`UnaryClient.exchange` reuses one stream, and never returns the response to an earlier request."""

import asyncio

import grpc
import grpc.aio
import pytest

from paramserver.common.errors import Refusal
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1.paramserver_pb2 import PreparedFrame


def test_a_stream_is_reused_until_a_response_is_late():
    async def main():
        streams, released = [], asyncio.Event()

        async def echo(_requests, context):
            streams.append(context)
            while (data := await context.read()) is not grpc.aio.EOF:
                if b"late" in data:
                    await released.wait()
                await context.write(data)

        methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
        server, client = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("s", methods)]), UnaryClient()
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"

        async def exchange(message, timeout_s=100, method="/s/Echo"):
            request = PreparedFrame(message=message)
            return (await client.exchange(address, method, request, PreparedFrame, timeout_s)).message

        await server.start()
        try:
            assert (await exchange(b"a"), await exchange(b"b"), len(streams)) == (b"a", b"b", 1)
            with pytest.raises(Refusal, match="has not responded"):
                await exchange(b"late", 0.01)
            released.set()
            assert (await exchange(b"c"), len(streams)) == (b"c", 2)
            with pytest.raises(Refusal, match="has not responded"):
                await exchange(b"d", method="/s/OnlyInLaterReleases")
        finally:
            await client.close()
            await server.stop(None)

    asyncio.run(main())
