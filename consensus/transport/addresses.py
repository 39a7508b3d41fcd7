"""Splits host:port for sockets, and finds the addresses of a name at which this machine can listen.

A name may have addresses that the machine does not have: `localhost` is often also ::1 where there is no IPv6. Such
addresses are left out if there is another one. Must not know: what listens.
"""

from __future__ import annotations

import errno
import socket
from typing import Any, TypeAlias

Place: TypeAlias = "tuple[socket.AddressFamily, tuple[Any, ...]]"
NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


def split(address: str) -> tuple[str, int]:
    """Host and port. Brackets are removed from the host, and so is a dot at its end, because names in /etc/hosts have
    none."""
    host, _, port = address.rpartition(":")
    return host.strip("[]").removesuffix("."), int(port)


def places(address: str) -> list[Place]:
    """The addresses at which a server of that name listens. Raises `OSError` when one of them is in use, or there is
    none."""
    host, port = split(address)
    problem = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    usable: list[Place] = []
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    for family, kind, protocol, _, where in dict.fromkeys(found):  # /etc/hosts may have a line twice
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
    """A socket that listens there, and does not block. At `[::]` it takes IPv4, too. Raises `OSError`."""
    family, where = place
    both = family == socket.AF_INET6 and where[0] == "::" and socket.has_dualstack_ipv6()
    made = socket.create_server(where, family=family, backlog=backlog, dualstack_ipv6=both)
    made.setblocking(False)
    return made


def written(place: Place) -> str:
    """host:port with a numeric host."""
    family, where = place
    return f"[{where[0]}]:{where[1]}" if family == socket.AF_INET6 else f"{where[0]}:{where[1]}"
