"""Options shared by all gRPC channels, tested against a loopback server."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from paramserver.net.channels import open_channel, target

PROXY = "http://127.0.0.1:9"
PROXIES = dict.fromkeys(
    ("grpc_proxy", "http_proxy", "https_proxy", "all_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"), PROXY
)
CALL = """
import asyncio, sys
from paramserver.net.channels import open_async_channel, open_channel

async def main():
    async with open_async_channel(sys.argv[1]) as channel:
        print((await channel.unary_unary("/t.S/Echo")(b"async", timeout=20)).decode())

with open_channel(sys.argv[1]) as channel:
    print(channel.unary_unary("/t.S/Echo")(b"sync", timeout=20).decode())
asyncio.run(main())
"""


@pytest.fixture
def address() -> Iterator[str]:
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, options=(("grpc.so_reuseport", 0),))
        echo = grpc.unary_unary_rpc_method_handler(lambda data, _: data)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.S", {"Echo": echo}),))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


@pytest.mark.parametrize(
    "proxies",
    [
        PROXIES,
        {**PROXIES, "no_proxy": "example.com"},
        {"GRPC_ADDRESS_HTTP_PROXY": "127.0.0.1:9", "GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES": "127.0.0.0/8"},
    ],
    ids=["names", "others excepted", "addresses"],
)
def test_no_channel_uses_a_web_proxy(address: str, proxies: dict[str, str]) -> None:
    """The environment names an unreachable proxy. Synchronous and asyncio channels still reach the server."""
    command = [sys.executable, "-c", CALL, address]
    run = subprocess.run(command, env={**os.environ, **proxies}, capture_output=True, text=True, check=False)
    assert (run.returncode, run.stdout.split(), run.stderr) == (0, ["sync", "async"], "")


def test_host_name_is_not_parsed_as_a_uri_scheme(address: str) -> None:
    assert target("dns:7101") == "dns:///dns:7101"
    assert target("[::1]:7101") == "dns:///%5B::1%5D:7101"
    assert target("Localhost.:7101") == "dns:///Localhost:7101"
    with open_channel(address) as channel:
        assert channel.unary_unary("/t.S/Echo")(b"x", timeout=20) == b"x"
