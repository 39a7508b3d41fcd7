"""Listening on host names that also resolve to non-local addresses, as `localhost` does in many containers."""

import asyncio
import errno
import socket
from typing import Any

import pytest

from paramserver.consensus.transport.addresses import places, split, written
from paramserver.net import lanes
from paramserver.server.lanes.listener import LaneListener
from paramserver.server.observe.counters import Counters

NON_LOCAL = "192.0.2.1"
"""An address that is reserved for documentation (RFC 5737)."""


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """Replace DNS with a mapping from host names to addresses, which the test fills in."""
    known: dict[str, list[str]] = {}

    def find(host: str, port: int, *_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in known[host]]

    monkeypatch.setattr(socket, "getaddrinfo", find)
    return known


def test_non_local_address_is_skipped(names: dict[str, list[str]]) -> None:
    """Only the host's local address is used. If it has none, `places` raises EADDRNOTAVAIL."""
    names["host"] = [NON_LOCAL, "127.0.0.1"]
    assert [written(place) for place in places("host:0")] == ["127.0.0.1:0"]
    names["host"] = [NON_LOCAL]
    with pytest.raises(OSError) as caught:
        places("host:0")
    assert caught.value.errno == errno.EADDRNOTAVAIL


def test_an_address_that_is_listed_twice_is_bound_once(names: dict[str, list[str]]) -> None:
    names["host"] = ["127.0.0.1", "127.0.0.1"]
    assert [written(place) for place in places("host:0")] == ["127.0.0.1:0"]


def test_data_listener_accepts_trailing_dot_and_skips_non_local_address(names: dict[str, list[str]]) -> None:
    """The name "host." resolves to a non-local address and to loopback. The listener starts and accepts a connection
    on loopback.
    """

    async def main() -> None:
        listener = LaneListener(lanes_max=1, stall_ms=1000, counters=Counters())
        listener.listen("host.:0")
        names["host"] = ["127.0.0.1"]
        offer = listener.offer()
        assert offer is not None
        (await asyncio.to_thread(lanes.connect, "host.", offer, timeout_s=30)).close()
        listener.close()

    names["host"] = [NON_LOCAL, "127.0.0.1"]
    asyncio.run(main())


def test_port_in_use_on_any_address_raises(names: dict[str, list[str]]) -> None:
    names["host"] = ["127.0.0.1", "127.0.0.2"]
    with socket.create_server(("127.0.0.2", 0)) as taken, pytest.raises(OSError) as caught:
        places(f"host:{taken.getsockname()[1]}")
    assert caught.value.errno == errno.EADDRINUSE


def test_address_parsing_handles_ipv6_brackets_and_trailing_dot() -> None:
    assert split("[::1]:7101") == ("::1", 7101)
    assert split("Node-1.example.:7101") == ("Node-1.example", 7101)
    assert written((socket.AF_INET6, ("::1", 7101, 0, 0))) == "[::1]:7101"
