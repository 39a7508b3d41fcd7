"""Finds the address and the network interface through which this machine reaches others. It sends no packets."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import socket
from collections.abc import Iterable
from pathlib import Path

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
"""Without this variable, gloo listens on the address of the host name, which is 127.0.1.1 on Debian and Ubuntu."""
_SIOCGIFADDR = 0x8915


def host_of(endpoint: str) -> str:
    return endpoint.rpartition(":")[0].strip("[]")


def address_towards(hosts: Iterable[str]) -> str:
    """Return this machine's address on the route to the first of `hosts` that is not on loopback, or "" without one."""
    for host in hosts:
        with contextlib.suppress(OSError, UnicodeError):
            family, kind, _, _, address = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)
                own: str = probe.getsockname()[0]
            if not ipaddress.ip_address(own).is_loopback:
                return own
    return ""


def gloo_settings(hosts: Iterable[str]) -> dict[str, str]:
    """Return the variable with which gloo uses the interface that leads to `hosts`, or nothing if that is unknown."""
    if not (address := address_towards(hosts)):
        return {}
    packed = ipaddress.ip_address(address.partition("%")[0]).packed
    if len(packed) > 4:
        with contextlib.suppress(OSError):
            rows = map(str.split, Path("/proc/net/if_inet6").read_text().splitlines())
            return next(({GLOO_INTERFACE: row[-1]} for row in rows if row[0] == packed.hex()), {})
    with socket.socket() as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                if fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))[20:24] == packed:
                    return {GLOO_INTERFACE: name}
    return {}
