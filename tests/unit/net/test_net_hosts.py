"""Resolving the names of `--join-cluster`, and a server's own address. The resolver is a mock."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

import paramserver
from paramserver.cli import codes, entry
from paramserver.net import hosts, resolver

V4, V6 = socket.AF_INET, socket.AF_INET6
RECORDS = {
    "many": [(V4, "10.0.0.2"), (V4, "10.0.0.1"), (V4, "10.0.0.2")],
    "self": [(V4, "127.0.1.1")],
    "one": [(V4, "10.0.0.1")],
    "dual": [(V6, "fd00::1"), (V4, "10.0.0.1")],
    "many-dual": [(V6, "fd00::2"), (V6, "fd00::1"), (V4, "10.0.0.1"), (V4, "10.0.0.2")],
    "debian": [(V4, "127.0.1.1"), (V4, "10.0.0.9")],
    "10.0.0.1": [(V4, "10.0.0.1")],
}
NOT_A_NAME = "x" * 70
"""A label of this length is rejected before any query is sent."""


def resolve(host: str, port: str, **_: object) -> list[tuple]:
    if host not in RECORDS:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")
    return [(family, socket.SOCK_STREAM, 0, "", (ip, int(port))) for family, ip in RECORDS[host]]


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (["many:7"], ["10.0.0.1:7", "10.0.0.2:7"]),
        (["one:7", "dual:7", "unknown:7"], ["one:7", "dual:7", "unknown:7"]),
        (["many-dual:7"], ["10.0.0.1:7", "10.0.0.2:7", "[fd00::1]:7", "[fd00::2]:7"]),
        (["10.0.0.1:7", "many:7", "many:8"], ["10.0.0.1:7", "10.0.0.2:7", "10.0.0.1:8", "10.0.0.2:8"]),
    ],
)
def test_only_a_name_with_several_hosts_is_expanded(
    monkeypatch: pytest.MonkeyPatch, addresses: list[str], expected: list[str]
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert hosts.expanded(addresses) == expected


def test_a_host_keeps_the_name_that_its_certificate_must_have(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert [host.name for host in hosts.expanded(["many:7"])] == ["many", "many"]
    assert not any(isinstance(host, hosts.Host) for host in hosts.by_address(hosts.expanded(["many:7"])))


@pytest.mark.parametrize(
    ("listen", "peers", "known", "expected"),
    [
        ("0.0.0.0:7", ["self:7", "one:7"], [], "10.0.0.9:7"),
        ("0.0.0.0:7", ["self:7", "unknown:7"], [], ""),
        ("0.0.0.0:7", ["self:7"], [], "127.0.0.1:7"),
        ("0.0.0.0:7", ["unknown:7"], ["10.0.0.1:7"], "10.0.0.9:7"),
        ("[::]:7", ["one:7"], [], "10.0.0.9:7"),
        ("[::]:7", ["dual:7"], [], "[fd00::9]:7"),
    ],
    ids=["own name first", "others unknown", "one machine", "no DNS", "only IPv4", "both versions"],
)
def test_the_announced_address(monkeypatch: pytest.MonkeyPatch, listen, peers, known, expected) -> None:
    """Loopback is announced only if every peer is on this machine, and a member needs no DNS."""
    routes = {"127.0.1.1": "127.0.0.1", "10.0.0.1": "10.0.0.9", "fd00::1": "fd00::9"}
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(hosts, "_route_to", routes.get)
    assert hosts.own_address(listen, peers, known) == expected


def test_an_invalid_name_stays() -> None:
    assert hosts.expanded([f"{NOT_A_NAME}:7"]) == [f"{NOT_A_NAME}:7"]


@pytest.mark.parametrize("listen", ["10.0.0.1:7", "ps-1:7", "[fd00::1]:7"])
def test_a_specific_address_is_the_servers_own(listen: str) -> None:
    assert hosts.own_address(listen, []) == listen


def test_a_wildcard_becomes_the_address_of_a_real_route() -> None:
    unusable = f"é{NOT_A_NAME}:9"
    assert hosts.own_address("0.0.0.0:7", ["127.0.0.1:9"]) == "127.0.0.1:7"
    assert hosts.own_address("0.0.0.0:7", [unusable]) == ""


def test_a_second_address_of_this_machine_is_no_other_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(hosts, "_is_local", lambda ip: ip.startswith("127.") or ip == "10.0.0.9")
    assert hosts.expanded(["debian:7"]) == ["debian:7"]
    others = ["127.0.1.1:7", "127.0.1.1:8", "10.0.0.1:7", "self:7"]
    assert [one for one in others if hosts.is_second_address(one, of="10.0.0.9:7")] == ["127.0.1.1:7"]
    assert not hosts.is_second_address("127.0.0.2:7", of="127.0.0.1:7")


def test_a_command_resolves_a_name_once_until_the_result_is_old(monkeypatch: pytest.MonkeyPatch) -> None:
    """When DNS fails later, the command keeps the hosts that it knows."""
    monkeypatch.setattr(socket, "getaddrinfo", lookups := Mock(side_effect=resolve))
    monkeypatch.setattr(resolver, "FRESH_S", 1e6)
    monkeypatch.setattr(resolver, "PATIENCE_S", 1e6)
    with resolver.shared(1e6):
        first = hosts.expanded(["many:7", "one:7"])
        assert (hosts.expanded(["many:7", "one:7"]), hosts.resolved("one:7")) == (first, "10.0.0.1:7")
        assert lookups.call_count == 2
        monkeypatch.setattr(resolver, "FRESH_S", -1)
        lookups.side_effect = socket.gaierror(socket.EAI_AGAIN, "try again")
        assert (hosts.expanded(["many:7", "one:7"]), lookups.call_count) == (first, 4)
    assert hosts.resolved("one:7") == "one:7"


@pytest.fixture
def silent_dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """A lookup returns after 20 s or the test. The tests use `localhost`, which gRPC would resolve without a query."""
    ended = threading.Event()

    def look_up(*_: object, **__: object) -> list[object]:
        ended.wait(20)
        raise socket.gaierror(socket.EAI_AGAIN, "try again")

    lookups = Mock(side_effect=look_up)
    monkeypatch.setattr(socket, "getaddrinfo", lookups)
    yield lookups
    ended.set()


@pytest.mark.parametrize("command", ["node list", "status", "cluster init"])
def test_the_timeout_of_a_command_covers_dns(
    silent_dns: Mock, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    assert entry.run([*command.split(), "--servers", "localhost:1", "--timeout", "0.1"]) == codes.UNREACHABLE
    error = capsys.readouterr().err
    assert ("DNS has not resolved localhost" in error, resolver.HINT in error, silent_dns.call_count) == (True, True, 1)


@pytest.mark.usefixtures("silent_dns")
def test_the_timeout_of_a_connection_covers_dns() -> None:
    with pytest.raises(paramserver.errors.Unavailable, match=r"DNS has not resolved.*resolv.conf"):
        paramserver.connect("localhost:1", timeout=0.1)
