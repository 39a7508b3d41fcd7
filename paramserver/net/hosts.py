"""Resolves the addresses with which servers, workers and commands find a cluster. The functions may block on DNS."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence

from paramserver.net import resolver

WILDCARDS = ("0.0.0.0", "::")


class Host(str):
    """One of a DNS name's hosts. Its certificate must be valid for `name`, as if gRPC had resolved it."""

    __slots__ = ("name",)
    name: str


class Unresolved(str):
    """An address whose name has not been resolved. `problem` explains why."""

    __slots__ = ("problem",)
    problem: str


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
    try:
        return resolver.ips_of(_split(address)[0])
    except OSError, UnicodeError:
        return []


def expanded(addresses: Sequence[str]) -> list[str]:
    """Replace each DNS name that has several hosts with these. gRPC would reach only one of them.

    The name of a single host stays as it is, and so does a name that is not resolved in time. gRPC then resolves it.
    """
    dns = resolver.current()
    dns.resolve([_split(one)[0] for one in addresses if is_name(one)], has_alternatives=len(addresses) > 1)
    return list(dict.fromkeys(host for address in addresses for host in _hosts_of(address, dns)))


def _hosts_of(address: str, dns: resolver.Resolver) -> list[str]:
    name = _split(address)[0]
    if problem := dns.problem(name):
        unresolved = Unresolved(address)
        unresolved.problem = problem
        return [unresolved]
    ips = sorted(dns.known(name))
    return [address] if _is_one_host(ips) else [_host(address, ip) for ip in ips]


def _is_one_host(ips: Sequence[str]) -> bool:
    """A host has one address per IP version. Debian also maps a machine's own name to 127.0.1.1."""
    if (outer := [ip for ip in ips if not _is_loopback(ip)]) and all(map(_is_local, outer)):
        ips = outer
    return len(ips) == len({":" in ip for ip in ips})


def _host(address: str, ip: str) -> Host:
    name, port = _split(address)
    host = Host(_joined(ip, port))
    host.name = name.removesuffix(".")
    return host


def resolved(address: str) -> str:
    """Return the only IP address of a name that the command has resolved, so that gRPC need not resolve it again."""
    ips = resolver.current().known(_split(address)[0])
    return _host(address, ips[0]) if len(ips) == 1 else address


def is_overdue(address: str) -> bool:
    """Return whether the command's timeout has passed while it resolved this name."""
    return resolver.current().is_overdue(_split(address)[0])


def dns_problem(address: str) -> str:
    """Return why the command could not resolve this name, or ""."""
    return resolver.current().problem(_split(address)[0])


def dns_delay(address: str) -> str:
    """Return a note if this name has taken much of the command's time, or ""."""
    return resolver.current().delay(_split(address)[0])


def is_second_address(address: str, of: str) -> bool:
    """Return whether `address` is another IP address of this machine's server `of`, such as 127.0.1.1.

    Servers on loopback never have one, because each of them may have its own address with the same port.
    """
    (ip, port), (first, first_port) = _split(address), _split(of)
    if is_name(address) or is_name(of) or port != first_port or _is_loopback(first):
        return False
    return _is_local(ip) and _is_local(first)


def _is_loopback(ip: str) -> bool:
    return ipaddress.ip_address(ip).is_loopback


def _is_local(ip: str) -> bool:
    """A socket can bind only to an address of this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((ip, 0))
    except OSError:
        return False
    return True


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
            if remote := [route for route in routes if route and not _is_loopback(route)]:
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
