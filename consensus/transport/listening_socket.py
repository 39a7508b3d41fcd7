"""Accepts connections on the event loop, and pauses while the process has no free file descriptor.

In that state, asyncio's own accept loop would log thousands of tracebacks per second.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.addresses import Place, listening

_log = logging.getLogger(__name__)
PAUSE_S = 1.0


class ListeningSocket:
    """A listening socket that calls `accepted` with each non-blocking connection and its host. Raises `OSError`.

    If `accept` fails, it logs that it cannot accept `what`, and calls `failed`. With `reserved`, it first tries the
    reserve of file descriptors.
    """

    def __init__(
        self,
        place: Place,
        backlog: int,
        what: str,
        accepted: Callable[[socket.socket, str], None],
        failed: Callable[[], None] = lambda: None,
        *,
        reserved: bool = False,
    ) -> None:
        self._socket = listening(place, backlog)
        self.port: int = self._socket.getsockname()[1]
        self._what, self._accepted, self._failed, self._reserved = what, accepted, failed, reserved
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def closed(self) -> bool:
        return self._socket.fileno() < 0

    def start(self) -> None:
        if not self.closed:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._socket, self._accept, self._loop)

    def close(self) -> None:
        if self._loop is not None and not self.closed:
            self._loop.remove_reader(self._socket)
        self._socket.close()

    def _accept(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            connection, (host, *_) = RESERVE.open(self._socket.accept) if self._reserved else self._socket.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError as error:
            self._failed()
            _log.error("cannot accept %s: %s", self._what, error)
            loop.remove_reader(self._socket)
            loop.call_later(PAUSE_S, self.start)
            return
        connection.setblocking(False)
        self._accepted(connection, host)
