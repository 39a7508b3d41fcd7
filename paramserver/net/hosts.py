"""Resolves the addresses with which servers find their cluster. The functions may block on DNS."""

from __future__ import annotations

import socket
from collections.abc import Iterable

WILDCARDS = ("0.0.0.0", "::")


def _split(address: str) -> tuple[str, str]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


def _joined(host: str, port: str) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def expanded(addresses: Iterable[str]) -> list[str]:
    """Replace each DNS name that has several hosts with their IP addresses. gRPC would reach only one of them.

    A name with one address per IP version belongs to a single host, and stays as it is.
    """
    found: list[str] = []
    for address in addresses:
        host, port = _split(address)
        try:
            records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            records = []
        ips = sorted({str(place[0]) for family, *_, place in records if family == records[0][0]})
        found += [_joined(ip, port) for ip in ips] if len(ips) > 1 else [address]
    return list(dict.fromkeys(found))


def own_address(listen: str, peers: Iterable[str]) -> str:
    """Return the address at which the peers reach a server that binds `listen`, or "" if that is not known yet.

    For a wildcard, this is the address of the interface that leads to the first peer with a route.
    """
    host, port = _split(listen)
    if host not in WILDCARDS:
        return listen
    for peer_host, peer_port in map(_split, peers):
        try:
            with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
                probe.connect((peer_host, int(peer_port)))  # For UDP, this only chooses a route and sends nothing.
                return _joined(probe.getsockname()[0], port)
        except (OSError, TypeError):  # `connect` raises TypeError for a name that it cannot encode.
            continue
    return ""
