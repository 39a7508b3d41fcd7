"""Lists and terminates client connections through their file descriptors, because gRPC has no API for that.

Sockets are shut down but never closed, because gRPC owns their descriptors.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Collection, Iterator
from functools import partial
from typing import TypeAlias
from urllib.parse import unquote

from paramserver.consensus.descriptors import RESERVE

DESCRIPTORS = "/proc/self/fd"
Connection: TypeAlias = tuple[str, str]
"""The host and port of the peer."""


def connection_of(peer: str) -> Connection:
    """Parse gRPC's name for a peer, such as "ipv4:127.0.0.1:4711"."""
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    return host.strip("[]"), port


def connections(port: int) -> set[Connection]:
    """Return the connections that this process has accepted on `port`."""
    return {other for other, own, _ in _sockets() if own == port}


def sever(wanted: Collection[Connection]) -> int:
    """Shut down these connections, and return how many were found.

    gRPC keeps a finished call until the client has read its status, so this is the only way to drop a client that never
    reads.
    """
    found = 0
    for other, _, copy in _sockets() if wanted else ():
        if other in wanted:
            try:
                copy.shutdown(socket.SHUT_RDWR)
                found += 1
            except OSError:
                continue  # The connection has already ended.
    return found


def descriptors() -> list[int]:
    """Return the open file descriptors of this process, or an empty list if they cannot be listed."""
    try:
        return [int(number) for number in RESERVE.briefly(lambda: os.listdir(DESCRIPTORS))]
    except OSError:
        return []


def _sockets() -> Iterator[tuple[Connection, int, socket.socket]]:
    """Yield the peer, the local port and a duplicate of each socket. The next iteration closes the duplicate."""
    for number in descriptors():
        try:
            if not stat.S_ISSOCK(os.fstat(number).st_mode):
                continue
            with socket.socket(fileno=RESERVE.open(partial(os.dup, number))) as copy:
                name, own = copy.getpeername(), copy.getsockname()
                if isinstance(name, tuple) and isinstance(own, tuple):
                    yield (name[0].removeprefix("::ffff:"), str(name[1])), own[1], copy
        except OSError:
            continue  # The socket is listening or has been closed.
        finally:
            RESERVE.refill()
