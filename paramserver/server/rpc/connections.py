"""Lists and ends connections of clients by way of the kernel, since gRPC cannot.

Invariant: a socket is only shut down, never closed, because gRPC owns its descriptor. Must not know: why one is ended.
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
"""Host and port of the other end."""


def connection_of(peer: str) -> Connection:
    """From gRPC's name of it, such as "ipv4:127.0.0.1:4711"."""
    host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
    return host.strip("[]"), port


def connections(port: int) -> set[Connection]:
    """Connections to that port of this process."""
    return {other for other, own, _ in _sockets() if own == port}


def sever(wanted: Collection[Connection]) -> int:
    """Shut these connections down, and return how many there were. gRPC keeps an ended call until its client has read
    the end, so a client that never reads can be dropped in no other way."""
    found = 0
    for other, _, copy in _sockets() if wanted else ():
        if other in wanted:
            try:
                copy.shutdown(socket.SHUT_RDWR)
                found += 1
            except OSError:
                continue  # gone
    return found


def descriptors() -> list[int]:
    """What this process has open; nothing if it cannot be told."""
    try:
        return [int(number) for number in RESERVE.briefly(lambda: os.listdir(DESCRIPTORS))]
    except OSError:
        return []


def _sockets() -> Iterator[tuple[Connection, int, socket.socket]]:
    """The other end, the port here, and a copy that lives until the next is asked for."""
    for number in descriptors():
        try:
            if not stat.S_ISSOCK(os.fstat(number).st_mode):
                continue
            with socket.socket(fileno=RESERVE.open(partial(os.dup, number))) as copy:
                name, own = copy.getpeername(), copy.getsockname()
                if isinstance(name, tuple) and isinstance(own, tuple):
                    yield (name[0].removeprefix("::ffff:"), str(name[1])), own[1], copy
        except OSError:
            continue  # it listens, or is gone
        finally:
            RESERVE.refill()
