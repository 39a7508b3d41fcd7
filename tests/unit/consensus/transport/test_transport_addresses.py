"""Names with addresses that this machine does not have, as `localhost` in many containers."""

import asyncio
import errno
import socket
from typing import Any

import pytest

from paramserver.consensus.transport.addresses import places, split, written
from paramserver.net import lanes
from paramserver.server.observe.counters import Counters
from paramserver.server.rpc.lanes import LaneListener

ELSEWHERE = "192.0.2.1"
"""Of nobody (RFC 5737)."""


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    known: dict[str, list[str]] = {}

    def find(host: str, port: int, *_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in known[host]]

    monkeypatch.setattr(socket, "getaddrinfo", find)
    return known


def test_an_address_that_the_machine_lacks_is_left_out(names: dict[str, list[str]]) -> None:
    names["host"] = [ELSEWHERE, "127.0.0.1"]
    assert [written(place) for place in places("host:0")] == ["127.0.0.1:0"]
    names["host"] = [ELSEWHERE]
    with pytest.raises(OSError) as caught:
        places("host:0")
    assert caught.value.errno == errno.EADDRNOTAVAIL


def test_an_address_that_is_listed_twice_is_bound_once(names: dict[str, list[str]]) -> None:
    names["host"] = ["127.0.0.1", "127.0.0.1"]
    assert [written(place) for place in places("host:0")] == ["127.0.0.1:0"]


def test_lanes_take_names_as_the_other_ports_do(names: dict[str, list[str]]) -> None:
    async def main() -> None:
        listener = LaneListener(lanes_max=1, stall_ms=1000, counters=Counters())
        listener.listen("host.:0")
        names["host"] = ["127.0.0.1"]
        offer = listener.offer()
        assert offer is not None
        (await asyncio.to_thread(lanes.connect, "host.", offer, timeout_s=30)).close()
        listener.close()

    names["host"] = [ELSEWHERE, "127.0.0.1"]
    asyncio.run(main())


def test_a_port_that_is_taken_at_one_address_is_taken(names: dict[str, list[str]]) -> None:
    names["host"] = ["127.0.0.1", "127.0.0.2"]
    with socket.create_server(("127.0.0.2", 0)) as taken, pytest.raises(OSError) as caught:
        places(f"host:{taken.getsockname()[1]}")
    assert caught.value.errno == errno.EADDRINUSE


def test_hosts_as_sockets_take_them() -> None:
    assert split("[::1]:7101") == ("::1", 7101)
    assert split("Node-1.example.:7101") == ("Node-1.example", 7101)
    assert written((socket.AF_INET6, ("::1", 7101, 0, 0))) == "[::1]:7101"
