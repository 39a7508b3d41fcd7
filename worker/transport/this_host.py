"""Finds the servers that run on this machine. Reading from them uses no network link."""

from __future__ import annotations

import socket
from collections.abc import Iterable


def on_this_host(addresses: Iterable[str]) -> frozenset[str]:
    """Return the host:port addresses that belong to this machine. This resolves names, so it may block."""
    return frozenset(address for address in addresses if _is_local(address.rpartition(":")[0].strip("[]")))


def _is_local(host: str) -> bool:
    """Test the host by binding a socket to it, which works only for a local address. Nothing is sent."""
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(place)
    except OSError, UnicodeError:
        return False
    return True
