"""Accepts data connections (lanes) from clients.

A lane is a TCP connection that carries gradients and weights outside gRPC (`paramserver.net.lanes`). The server offers
a single-use key within an authenticated gRPC call. A new connection becomes a lane only if its first message (the
hello) presents that key in time. Any other connection is closed and counted, and does not delay other clients.

If too many connections have not sent a key yet, the server finds the host with the most such connections and closes the
oldest of them.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from paramserver.common.errors import invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.transport.addresses import places
from paramserver.consensus.transport.listening_socket import ListeningSocket
from paramserver.net import lanes
from paramserver.server.lanes.pool import LaneThreadPool
from paramserver.server.observe.counters import Counters

KEY_LIFE_S = 5.0
"""How long a new connection has to send its key. It is also how long a client has to connect and send the key after it
agrees to use a lane.
"""
UNKNOWN_MAX = 32
"""The most connections that may be waiting without having sent a key."""
BACKLOG = 128


@dataclass(slots=True)
class UnidentifiedConnection:
    """A connection that has not sent a key yet."""

    host: str
    end: asyncio.TimerHandle
    begun: bytes = b""
    """The bytes of the hello that have arrived so far."""


def first_of_most[T](hosts: Mapping[T, str]) -> T:
    """Return the oldest connection of the host with the most connections. `hosts` maps each connection to its host."""
    most = Counter(hosts.values()).most_common(1)[0][0]
    return next(one for one, host in hosts.items() if host == most)


class LaneListener:
    """The listening socket for lanes, and the keys that have been offered. Use it only on the event loop."""

    def __init__(
        self,
        *,
        lanes_max: int,
        stall_ms: int,
        counters: Counters,
        secure: Callable[[socket.socket], Awaitable[socket.socket]] | None = None,
    ) -> None:
        """`secure` performs the TLS handshake on a new connection or raises `OSError`. None disables TLS."""
        self._secure = secure
        self._securing: dict[asyncio.Task[None], str] = {}
        """Maps each TLS handshake in progress to the client's host."""
        self.lanes_max = lanes_max
        self._stall_ms = stall_ms
        self._counters = counters
        self._listening: ListeningSocket | None = None
        self.port = 0
        self._offered: dict[bytes, asyncio.Future[lanes.Lane]] = {}
        self._unknown: dict[socket.socket, UnidentifiedConnection] = {}
        self.open = 0
        """The number of lanes in use."""
        self.threads = LaneThreadPool()

    def listen(self, address: str) -> None:
        """Listen at host:port. Raise `OSError` if that fails."""
        failed = partial(self._counters.add, "lanes_not_accepted")
        self._listening = ListeningSocket(places(address)[0], BACKLOG, "a client connection", self._accepted, failed)
        self.port = self._listening.port
        self._listening.start()

    def close(self) -> None:
        self.threads.close()
        for task in self._securing:
            task.cancel()
        for connection in tuple(self._unknown):
            self._drop(connection)
        for waiting in self._offered.values():
            waiting.cancel()
        if self._listening is not None:
            self._listening.close()
            self._listening = None

    # --- Offers

    def offer(self) -> lanes.LaneOffer | None:
        """Create an offer with a new key. Return None if the listener is closed or has reached `lanes_max`."""
        if self._listening is None or self.open + len(self._offered) >= self.lanes_max:
            return None
        offer = lanes.LaneOffer(self.port, secrets.token_bytes(lanes.KEY_BYTES))
        self._offered[offer.key] = asyncio.get_running_loop().create_future()
        return offer

    def withdraw(self, offer: lanes.LaneOffer) -> None:
        """Invalidate the offer's key.

        The client may already have connected with the key. If `opened` has not returned that lane to a caller, close
        the lane.
        """
        waiting = self._offered.pop(offer.key, None)
        if waiting is not None:
            if waiting.done() and not waiting.cancelled() and waiting.exception() is None:
                waiting.result().close()
            waiting.cancel()

    async def opened(self, offer: lanes.LaneOffer) -> lanes.Lane:
        """Wait for the client to connect with the offer's key. Raise `Refusal` after KEY_LIFE_S."""
        try:
            async with asyncio.timeout(KEY_LIFE_S):
                lane = await self._offered[offer.key]
        except TimeoutError:
            raise invalid("lane", "a connection with the key that was offered", "none") from None
        del self._offered[offer.key]
        return lane

    # --- Incoming connections

    def _accepted(self, connection: socket.socket, host: str) -> None:
        if self._secure is None:
            self._await_hello(connection, host)
            return
        if len(self._securing) >= UNKNOWN_MAX:
            first_of_most(self._securing).cancel()
        task = asyncio.create_task(self._await_trust(self._secure(connection), host), name="securing a lane")
        self._securing[task] = host
        task.add_done_callback(lambda done: self._securing.pop(done, None))

    async def _await_trust(self, securing: Awaitable[socket.socket], host: str) -> None:
        try:
            async with asyncio.timeout(KEY_LIFE_S):
                connection = await securing
        except OSError:  # This includes TimeoutError.
            self._counters.add("lanes_refused")
            return
        self._await_hello(connection, host)

    def _await_hello(self, connection: socket.socket, host: str) -> None:
        loop = asyncio.get_running_loop()
        if len(self._unknown) >= UNKNOWN_MAX:
            self._refuse(first_of_most({one: unknown.host for one, unknown in self._unknown.items()}))
        self._unknown[connection] = UnidentifiedConnection(host, loop.call_later(KEY_LIFE_S, self._refuse, connection))
        loop.add_reader(connection.fileno(), self._hello, connection)
        # The hello may have arrived with the end of the TLS handshake. TLS has then buffered it, and the selector will
        # not report it.
        if getattr(connection, "pending", lambda: 0)():
            self._hello(connection)

    def _hello(self, connection: socket.socket) -> None:
        """Read the available bytes of the hello. Once it is complete, turn the connection into a lane or reject it."""
        unknown = self._unknown[connection]
        try:
            more = connection.recv(lanes.HELLO_BYTES - len(unknown.begun))
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            more = b""
        hello = unknown.begun + more
        if more and len(hello) < lanes.HELLO_BYTES and lanes.may_begin(hello):
            unknown.begun = hello
            return
        waiting = self._offered.get(lanes.key_in(hello)) if len(hello) == lanes.HELLO_BYTES else None
        if waiting is None or waiting.done():
            self._refuse(connection)
            return
        self._forget(connection)
        try:
            waiting.set_result(lanes.accepted(connection, stall_ms=self._stall_ms))
        except OSError:
            connection.close()

    def _refuse(self, connection: socket.socket) -> None:
        self._counters.add("lanes_refused")
        self._drop(connection)

    def _drop(self, connection: socket.socket) -> None:
        self._forget(connection)
        connection.close()

    def _forget(self, connection: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(connection.fileno())
        self._unknown.pop(connection).end.cancel()
