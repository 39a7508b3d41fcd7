"""Resolves the addresses with which servers, workers and commands find a cluster. The functions may block on DNS."""

from __future__ import annotations

import ipaddress
import socket
import threading
import time
from collections.abc import Iterable, Sequence

WILDCARDS = ("0.0.0.0", "::")
LOOKUP_S = 1.0
"""How long a name may hold up the other entries of a list. gRPC then resolves it, and reaches one of its hosts."""


class Host(str):
    """One of a DNS name's hosts. Its certificate must be valid for `name`, as if gRPC had resolved it."""

    __slots__ = ("name",)
    name: str


def _split(address: str) -> tuple[str, str]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


def _joined(host: str, port: str) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_name(address: str) -> bool:
    try:
        ipaddress.ip_address(_split(address)[0])
    except ValueError:
        return True
    return False


def _ips(address: str) -> list[str]:
    host, port = _split(address)
    try:
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return list(dict.fromkeys(str(place[0]) for *_, place in records))


def expanded(addresses: Sequence[str]) -> list[str]:
    """Replace each DNS name that has several hosts with these. gRPC would reach only one of them.

    A name with one address per IP version belongs to a single host, and stays as it is.
    """
    found: dict[str, list[str]] = {}

    def look_up(address: str) -> None:
        found[address] = _hosts_of(address)

    lookups = [threading.Thread(target=look_up, args=(one,), daemon=True) for one in addresses if is_name(one)]
    deadline = time.monotonic() + LOOKUP_S
    for lookup in lookups:
        lookup.start()
    for lookup in lookups:
        lookup.join(max(0, deadline - time.monotonic()) if len(addresses) > 1 else None)
    return list(dict.fromkeys(host for address in addresses for host in found.get(address) or [address]))


def _hosts_of(address: str) -> list[str]:
    (name, port), ips = _split(address), sorted(_ips(address))
    if len(ips) == len({":" in ip for ip in ips}):
        return []
    hosts = [Host(_joined(ip, port)) for ip in ips]
    for host in hosts:
        host.name = name.removesuffix(".")
    return list(hosts)


def by_address(hosts: Iterable[str]) -> list[str]:
    """Return the hosts without their DNS names. Servers and `cluster init` expect certificates for the addresses."""
    return [str(host) for host in hosts]


def own_address(listen: str, peers: Sequence[str], known: Sequence[str] = ()) -> str:
    """Return the address at which the peers reach a server that binds `listen`, or "" if that is not known yet.

    For a wildcard, this is the address of the interface that leads to the cluster. `known` lists the addresses that
    the data directory has stored. They come first, so that a member needs no DNS. A loopback route counts only if
    every peer is on this machine, because Debian maps a machine's own name to 127.0.1.1.
    """
    host, port = _split(listen)
    if host not in WILDCARDS:
        return listen
    for group in ([one for one in known if not is_name(one)], peers):
        routes: list[str] = []
        for peer in group:
            ips = [ip for ip in _ips(peer) if host == "::" or ":" not in ip]
            # A socket on :: also serves IPv4, but a cluster that has both versions has always used IPv6.
            routes += [_route_to(ip) for ip in sorted(ips, key=lambda ip: ":" not in ip)] or [""]
            if remote := [route for route in routes if route and not ipaddress.ip_address(route).is_loopback]:
                return _joined(remote[0], port)
        if routes and all(routes):
            return _joined(routes[0], port)
    return ""


def _route_to(ip: str) -> str:
    """Return this machine's address on the route to `ip`, or "" without a route."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((ip, 1))  # For UDP, this only chooses a route and sends nothing.
            return str(probe.getsockname()[0])
    except OSError:
        return ""
