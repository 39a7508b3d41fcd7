"""Accept connections from other nodes, and read their frames (batches of messages).

Each peer opens a control connection for small urgent messages and a bulk connection for payloads. A `FrameReader` reads
each of them.

A connection starts with a hello message that identifies the peer. No per-peer state is kept until the hello is
accepted. If a frame is malformed or comes from an unknown node, the listener counts it and closes the connection. Such
a frame has no other effect.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.addresses import places
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import Channel, Envelope, Post, Receiver
from paramserver.consensus.transport.listening_socket import ListeningSocket
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.security import Security
from paramserver.consensus.transport.sockets import wire
from paramserver.consensus.transport.sockets.reader import FrameReader

if TYPE_CHECKING:
    from paramserver.consensus.transport.grpc.introduction import Introductions


_log = logging.getLogger(__name__)
UNKNOWN_MAX = 32
"""The maximum number of connections that have not sent a hello.

At the limit, the oldest of them is closed. It is unlikely to be from a real peer, because a peer sends its hello
immediately.
"""
BACKLOG = 64


class ConnectionObserver(Protocol):
    """Receives notice when a peer's control connection opens or closes."""

    def control_connection(self, node: NodeId, *, incarnation: int, opened: bool) -> None: ...


class FrameListener:
    """The listening socket. Use it only on the event loop's thread, and set `receiver` before a peer connects."""

    def __init__(
        self,
        *,
        node: NodeId,
        introductions: Introductions,
        incoming: ConnectionObserver,
        options: TransportOptions,
        dropped: Counter[str],
        security: Security,
        post: Post | None = None,
    ) -> None:
        self.post = post
        """Schedules the callbacks of bulk reader threads. None selects the event loop's `call_soon_threadsafe`."""
        self.node = node
        self.introductions = introductions
        self.incoming = incoming
        self.options = options
        self.dropped = dropped
        self.security = security
        self._securing: dict[asyncio.Task[None], None] = {}
        """The connections whose security handshake is in progress, oldest first."""
        self.receiver: Receiver | None = None
        self._listening: ListeningSocket | None = None
        self._unknown: dict[InboundConnection, None] = {}
        """The connections that have not sent a hello yet, oldest first."""
        self._peers: dict[tuple[NodeId, Channel], InboundConnection] = {}

    def listen(self, address: str) -> int:
        """Listen on host:port and return the bound port. Raises `OSError`."""
        place, failed = places(address)[0], partial(self.dropped.update, ["connection_not_accepted"])
        self._listening = ListeningSocket(
            place, BACKLOG, "a connection from a node", self._accepted, failed, reserved=True
        )
        self._listening.start()
        return self._listening.port

    def close(self) -> None:
        if self._listening is not None:
            self._listening.close()
        for task in self._securing:
            task.cancel()
        for connection in [*self._unknown, *self._peers.values()]:
            connection.close()

    def _accepted(self, taken: socket.socket, _host: str) -> None:
        if len(self._securing) + len(self._unknown) >= UNKNOWN_MAX:
            self.dropped["connections_full"] += 1
            if len(self._securing) > len(self._unknown):
                next(iter(self._securing)).cancel()
            else:
                next(iter(self._unknown)).close()
        taken.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        task = asyncio.create_task(self._secure(taken), name="securing a connection")
        self._securing[task] = None
        task.add_done_callback(lambda done: self._securing.pop(done, None))

    async def _secure(self, taken: socket.socket) -> None:
        try:
            async with asyncio.timeout(self.options.introduce_ms / 1000):
                secured = await self.security.accepted(taken)
        except OSError:  # This includes timeouts.
            self.dropped["connection_not_secured"] += 1
            RESERVE.refill()
            return
        self._unknown[InboundConnection(self, secured)] = None

    def identified(self, hello: wire.PeerHello, connection: InboundConnection) -> None:
        """Assign a connection to the peer in `hello`, and close that peer's earlier connection on the same channel."""
        self._unknown.pop(connection, None)
        earlier = self._peers.get((hello.origin.node, hello.channel))
        if earlier is not None:
            earlier.close()
        self._peers[hello.origin.node, hello.channel] = connection
        self._tell(hello, opened=True)

    def closed(self, hello: wire.PeerHello | None, connection: InboundConnection) -> None:
        self._unknown.pop(connection, None)
        if hello is not None:
            del self._peers[hello.origin.node, hello.channel]
            self._tell(hello, opened=False)

    def _tell(self, hello: wire.PeerHello, *, opened: bool) -> None:
        if hello.channel is Channel.CONTROL:
            self.incoming.control_connection(hello.origin.node, incarnation=hello.origin.incarnation, opened=opened)


class InboundConnection:
    """One accepted connection."""

    def __init__(self, listener: FrameListener, connection: socket.socket) -> None:
        self._listener = listener
        self._socket = connection
        self._loop = asyncio.get_running_loop()
        self._hello: wire.PeerHello | None = None
        self._begun = b""
        """The bytes of the hello received so far."""
        self._closed = False
        self._reader: FrameReader | None = None
        """The reader of the frames, which owns the socket once the hello is accepted."""
        self._timer = self._loop.call_later(listener.options.introduce_ms / 1000, self._watch)
        self._loop.add_reader(connection.fileno(), self._read_hello)
        self._loop.call_soon(self._read_hello)  # A TLS socket may already hold bytes.

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._timer.cancel()
        if self._reader is None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            RESERVE.refill()
        else:
            self._reader.close()
        self._listener.closed(self._hello, self)

    def _watch(self) -> None:
        """Close the connection if the peer has been silent for too long. Otherwise send a keepalive."""
        options, reader = self._listener.options, self._reader
        if reader is None or reader.quiet_checks >= options.quiet_checks_max:
            self._listener.dropped["hello_late" if reader is None else "connection_silent"] += 1
            self.close()
            return
        reader.quiet_checks += 1
        self._timer = self._loop.call_later(options.keepalive_timeout_ms / 1000, self._watch)
        self._send(wire.beat())

    def _send(self, data: bytes) -> None:
        try:
            sent = self._socket.send(data, socket.MSG_DONTWAIT)
        except OSError:
            sent = 0
        if sent < len(data):  # The peer has stopped reading or disconnected.
            self.close()

    # --- the hello --------------------------------------------------------------------------------------------------

    def _read_hello(self) -> None:
        if self._closed or self._hello is not None:
            return
        try:
            data = self._socket.recv(wire.HELLO_BYTES - len(self._begun))
            self._begun += data
            if not data:
                self.close()
            elif len(self._begun) == wire.HELLO_BYTES:
                self._handle_hello(wire.decode_hello(self._begun))
        except BlockingIOError:
            pass
        except BadFrame as error:
            self._refuse("bad_frame", str(error))
        except Exception as error:
            self._broken(error)

    def _handle_hello(self, hello: wire.PeerHello) -> None:
        listener = self._listener
        problem = listener.introductions.refusal_of_sender(hello.origin) or self._not_me(hello)
        if problem:
            self._refuse("frame_of_stranger", problem)
            return
        self._send(wire.encode_verdict(""))
        if self._closed:
            return
        self._loop.remove_reader(self._socket.fileno())
        self._reader = FrameReader(
            listener.security.bulk(self._socket) if hello.channel is Channel.BULK else self._socket,
            hello,
            listener.options,
            received=partial(self._received, hello.origin),
            ended=self._broken,
            post=listener.post,
        )
        self._hello = hello
        self._timer.cancel()
        self._timer = self._loop.call_later(listener.options.keepalive_timeout_ms / 1000, self._watch)
        listener.identified(hello, self)

    def _refuse(self, reason: str, problem: str) -> None:
        self._listener.dropped[reason] += 1
        self._send(wire.encode_verdict(problem))
        self.close()

    def _not_me(self, hello: wire.PeerHello) -> str:
        node, uuid = self._listener.node, self._listener.introductions.uuid
        if (hello.to_node, hello.to_uuid) == (node, uuid):
            return ""
        return (
            f"to_node, to_uuid: {hello.to_node}, {hello.to_uuid.hex()}, but this address belongs to node {node} with "
            f"data directory {uuid.hex()}; check the port forwarding (--dial)"
        )

    # --- callbacks from the reader ----------------------------------------------------------------------------------

    def _received(self, origin: wire.Origin, envelopes: Sequence[Envelope], corrupt: int) -> None:
        listener = self._listener
        if corrupt:
            listener.dropped["payload_damaged"] += corrupt
        if listener.introductions.known(origin.node) != origin.node_uuid:
            # The node's data directory has been replaced since the connection opened.
            listener.dropped["frame_of_stranger"] += 1
            self.close()
        elif envelopes and listener.receiver is not None:
            listener.receiver.received(origin.node, envelopes)

    def _broken(self, error: Exception) -> None:
        if self._closed:
            return
        if isinstance(error, BadFrame):
            self._listener.dropped["bad_frame"] += 1
        elif not isinstance(error, OSError):
            self._listener.dropped["link_failed"] += 1
            _log.error("receiving from node %s", self._hello and self._hello.origin.node, exc_info=error)
        self.close()
