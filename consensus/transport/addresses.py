"""Parse host:port addresses, and find the local addresses on which a server can listen.

A name can resolve to addresses that the machine does not have. For example, `localhost` often includes ::1 on a machine
without IPv6. Such addresses are skipped if another address works.
"""

from __future__ import annotations

import errno
import socket
from typing import Any, TypeAlias

Place: TypeAlias = "tuple[socket.AddressFamily, tuple[Any, ...]]"
NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


def split(address: str) -> tuple[str, int]:
    """Return the host and port.

    Brackets around the host are removed. So is a trailing dot, because names in /etc/hosts do not have one.
    """
    host, _, port = address.rpartition(":")
    return host.strip("[]").removesuffix("."), int(port)


def places(address: str) -> list[Place]:
    """Return the local addresses for host:port. Raises `OSError` if any is in use or none is usable."""
    host, port = split(address)
    problem = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    usable: list[Place] = []
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    for family, kind, protocol, _, where in dict.fromkeys(found):  # /etc/hosts may contain duplicates.
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind(where)
        except OSError as error:
            if error.errno not in NOT_HERE:
                raise
            problem = error
        else:
            usable.append((family, where))
    if not usable:
        raise problem
    return usable


def listening(place: Place, backlog: int) -> socket.socket:
    """Return a non-blocking listening socket. On `[::]` it also accepts IPv4. Raises `OSError`."""
    family, where = place
    both = family == socket.AF_INET6 and where[0] == "::" and socket.has_dualstack_ipv6()
    made = socket.create_server(where, family=family, backlog=backlog, dualstack_ipv6=both)
    made.setblocking(False)
    return made


def written(place: Place) -> str:
    """Format an address as host:port with a numeric host."""
    family, where = place
    return f"[{where[0]}]:{where[1]}" if family == socket.AF_INET6 else f"{where[0]}:{where[1]}"
