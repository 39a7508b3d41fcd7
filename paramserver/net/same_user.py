"""Finds out whether the other end of a loopback connection belongs to the user who runs this process.

Both ends of such a connection are sockets of this machine, so the kernel knows their owners, as `ss -e` shows. The
check needs no secret and adds nothing to the traffic. It asks the kernel through netlink (`man 7 sock_diag`), or reads
`/proc/net/tcp` in a sandbox that lacks that interface.

The kernel reports root as the owner of a socket that its process has closed. Only an open socket therefore has an owner
here.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, TypeAlias

VARIABLE = "PARAMSERVER_SAME_USER"
"""The variable for the server's flag `--same-user`."""

Address: TypeAlias = tuple[Any, ...]
"""An IP address and a port, as `socket.getpeername` returns them."""
_End: TypeAlias = tuple[IPv4Address | IPv6Address, int]
_Socket: TypeAlias = tuple[int, int, int]
"""A socket's TCP state, user id and inode. The inode is 0 if no process has the socket open."""

_CONNECTED = (1, 4, 5)
"""The states ESTABLISHED, FIN_WAIT1 and FIN_WAIT2. A client is in the last two after it has finished sending."""
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_ALL_STATES = 2**32 - 1
_NO_COOKIE = b"\xff" * 8
_REQUEST = struct.Struct("=IHH8x BB2xI 4s16s16s4x8s")
"""`struct nlmsghdr` and `struct inet_diag_req_v2`."""
_RESPONSE = struct.Struct("=4xH10x xB2x48x12xII")
"""The type from `struct nlmsghdr`, and the state, user id and inode from `struct inet_diag_msg`."""
_RESPONSE_BYTES_MAX = 8192


def by_default() -> dict[str, str]:
    """Return the environment of a server that a command starts for its user, who may have set the variable."""
    return {VARIABLE: os.environ.get(VARIABLE, "").strip() or "true"}


class SameUser:
    """Checks the owners of loopback connections. Use it on one thread.

    Raises:
        OSError: This system does not report the owners of sockets.
    """

    def __init__(self) -> None:
        self.user = os.geteuid()
        self._netlink: socket.socket | None = None
        """Stays open, so that the check also works when the process has no free file descriptor."""
        with contextlib.suppress(OSError):
            self._netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
            self._netlink.setblocking(False)  # The kernel responds before `send` returns.
        self._find: Callable[[_End, _End], _Socket | None] = self._from_netlink
        if self._recognizes_itself():
            return
        self.close()
        self._find = _from_proc
        if not self._recognizes_itself():
            raise OSError("this system does not report which user owns a connection")

    def close(self) -> None:
        if self._netlink is not None:
            self._netlink.close()

    def admits(self, connection: socket.socket) -> bool:
        """Return whether the other end of an accepted connection is an open socket of this user."""
        try:
            return self.owner(connection.getpeername(), [connection.getsockname()]) == self.user
        except OSError:  # The connection has been reset.
            return False

    def owner(self, client: Address, servers: Iterable[Address]) -> int | None:
        """Return the user whose open socket connects `client` to one of `servers`, or None if that is not certain."""
        source = _end(client)
        targets = (target for target in map(_end, servers) if target[0].version == source[0].version)
        sockets = filter(None, (self._find(source, target) for target in targets))
        owners = {user for state, user, inode in sockets if state in _CONNECTED and inode}
        return owners.pop() if len(owners) == 1 else None

    def _recognizes_itself(self) -> bool:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
            return self.owner(client.getsockname(), [server.getsockname()]) == self.user

    def _from_netlink(self, source: _End, target: _End) -> _Socket | None:
        if self._netlink is None:
            return None
        family = socket.AF_INET if source[0].version == 4 else socket.AF_INET6
        header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
        ends = struct.pack("!HH", source[1], target[1]), source[0].packed, target[0].packed
        try:
            self._netlink.send(_REQUEST.pack(*header, family, socket.IPPROTO_TCP, _ALL_STATES, *ends, _NO_COOKIE))
            kind, state, user, inode = _RESPONSE.unpack_from(self._netlink.recv(_RESPONSE_BYTES_MAX))
        except OSError, struct.error:
            return None
        return (state, user, inode) if kind == _SOCK_DIAG_BY_FAMILY else None


def _end(address: Address) -> _End:
    ip = ip_address(address[0])
    return getattr(ip, "ipv4_mapped", None) or ip, int(address[1])


def _from_proc(source: _End, target: _End) -> _Socket | None:
    # An IPv6 socket can also connect to an IPv4 address, as those of gRPC do.
    for table, size in [("tcp", 4)] * (source[0].version == 4) + [("tcp6", 16)]:
        wanted = [_as_in_proc(source, size), _as_in_proc(target, size)]
        with contextlib.suppress(OSError), open(f"/proc/net/{table}", encoding="ascii") as lines:
            for fields in map(str.split, lines):
                if fields[1:3] == wanted:
                    return int(fields[3], 16), int(fields[7]), int(fields[9])
    return None


def _as_in_proc(end: _End, size: int) -> str:
    """Format an address of `size` bytes as `/proc/net/tcp` does: as 32-bit words in the machine's byte order."""
    packed = (bytes(10) + b"\xff\xff" + end[0].packed)[-size:]
    words = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", packed))
    return f"{words}:{end[1]:04X}"
