"""A connected pair of data connections (lanes) on loopback."""

from __future__ import annotations

import contextlib
import socket

from paramserver.net.lanes import Lane


def connected(*, room: int = 0, stall_ms: int = 0, kernel_limit: bool = False) -> tuple[Lane, Lane]:
    """Return the client's and the server's lane. `room` is the client's receive buffer size, or 0 for the default."""
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as failed:
        near = failed.enter_context(socket.socket())
        if room:
            near.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, room)
        near.connect(server.getsockname())
        far, _ = server.accept()
        failed.pop_all()
    ends = Lane(near), Lane(far, stall_ms=stall_ms)
    if not kernel_limit:  # on a busy machine, that limit could end the connection before the lane reports the stall
        far.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
    return ends
