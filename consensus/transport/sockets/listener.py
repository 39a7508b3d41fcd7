"""Accept connections from other nodes, and read their frames (batches of messages).

Each peer opens a control connection for small urgent messages and a bulk connection for payloads. The event loop reads
control connections, and a thread reads each bulk connection (`threads.py`).

A connection starts with a hello message that identifies the peer. No per-peer state is kept until the hello is
accepted. If a frame is malformed or comes from an unknown node, the listener counts it and closes the connection. Such
a frame has no other effect.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.addresses import places
from paramserver.consensus.transport.codec import decode, verified
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import Channel, Envelope, Post, Receiver
from paramserver.consensus.transport.listening_socket import ListeningSocket
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.security import Security
from paramserver.consensus.transport.sockets import wire
from paramserver.consensus.transport.sockets.threads import FrameReader

if TYPE_CHECKING:
    from paramserver.consensus.transport.grpc.introduction import Introductions


_log = logging.getLogger(__name__)
UNKNOWN_MAX = 32
"""The maximum number of connections that have not sent a hello.

At the limit, the oldest of them is closed. It is unlikely to be from a real peer, because a peer sends its hello
immediately.
"""
BACKLOG = 64
READ_BYTES = 16 << 10
"""The maximum size of one read from a control connection. Such a read usually covers several small frames.

The size does not exceed one TLS record, because a longer read would have to wait for the threads that decrypt large
payloads.
"""


class Frames:
    """A parser that splits the byte stream of a control connection into frames.

    Each frame starts with a fixed-size *prefix* that gives its length. The length is checked before the body is
    buffered. Payloads are views into the received bytes, which are never modified.
    """

    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._missing = wire.PREFIX_BYTES
        """The number of bytes still needed to complete the next prefix or frame."""
        self._prefix: wire.Prefix | None = None
        """The prefix of the incomplete frame in `_pieces`."""

    def cut(self, data: bytes) -> Iterator[tuple[bytes, memoryview]]:
        """Add received bytes, and yield the header and payload of each complete frame. Raises `BadFrame`."""
        self._pieces.append(data)
        self._missing -= len(data)
        if self._missing > 0:
            return
        held = memoryview(data if len(self._pieces) == 1 else b"".join(self._pieces))
        at = 0
        while True:
            if self._prefix is None:
                if len(held) < at + wire.PREFIX_BYTES:
                    end = at + wire.PREFIX_BYTES
                    break
                self._prefix = wire.decode_prefix(bytes(held[at : at + wire.PREFIX_BYTES]), bytes_max=self._bytes_max)
                at += wire.PREFIX_BYTES
            begin = at + self._prefix.header_bytes
            end = begin + self._prefix.payload_bytes
            if len(held) < end:
                break
            header, prefix, self._prefix = bytes(held[at:begin]), self._prefix, None
            prefix.check(header)
            if prefix.kind == wire.FRAME:
                yield header, held[begin:end]
            at = end
        self._pieces = [bytes(held[at:])] if at < len(held) else []
        self._missing = end - len(held)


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
        self._frames = Frames(bytes_max=listener.options.message_bytes_max)
        self._reading = False
        self._closed = False
        self._quiet_checks = 0
        self._bulk: FrameReader | None = None
        """The reader thread of a bulk connection."""
        self._pending: Callable[[], int] = getattr(connection, "pending", lambda: 0)
        """Returns the number of decrypted bytes that a TLS socket has buffered.

        Buffered bytes do not wake the event loop, so `_read_pending_soon` checks for them.
        """
        self._timer = self._loop.call_later(listener.options.introduce_ms / 1000, self._watch)
        self._read(True)

    # --- opening and closing ----------------------------------------------------------------------------------------

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._read(False)
        self._timer.cancel()
        if self._bulk is None:
            self._socket.close()
            RESERVE.refill()
        else:
            self._bulk.close()
        self._listener.closed(self._hello, self)

    def _read(self, reading: bool) -> None:
        """Begin or stop reading."""
        if reading == self._reading:
            return
        self._reading = reading
        if reading:
            self._loop.add_reader(self._socket.fileno(), self._readable)
            self._read_pending_soon()
        else:
            self._loop.remove_reader(self._socket.fileno())

    def _read_pending_soon(self) -> None:
        if self._reading and self._pending():
            self._loop.call_soon(self._read_on)

    def _read_on(self) -> None:
        if self._reading:
            self._readable()

    def _watch(self) -> None:
        """Close the connection if the peer has been silent for too long. Otherwise send a keepalive."""
        options = self._listener.options
        late = self._hello is None
        self._quiet_checks += 1
        if late or self._quiet_checks > options.quiet_checks_max:
            self._listener.dropped["hello_late" if late else "connection_silent"] += 1
            self.close()
            return
        self._timer = self._loop.call_later(options.keepalive_timeout_ms / 1000, self._watch)
        self._send(wire.beat())

    def _send(self, data: bytes) -> None:
        try:
            sent = self._socket.send(data, socket.MSG_DONTWAIT)
        except OSError:
            sent = 0
        if sent < len(data):  # The peer has stopped reading or disconnected.
            self.close()

    def _refuse(self, problem: str) -> None:
        if self._hello is None:
            self._send(wire.encode_verdict(problem))
        self.close()

    # --- reading ----------------------------------------------------------------------------------------------------

    def _readable(self) -> None:
        try:
            self._receive()
        except BadFrame as error:
            self._listener.dropped["bad_frame"] += 1
            self._refuse(str(error))
        except OSError:
            self.close()
        except BaseException:
            self.close()
            raise
        self._read_pending_soon()

    def _receive(self) -> None:
        try:
            data = self._socket.recv(READ_BYTES if self._hello is not None else wire.HELLO_BYTES - len(self._begun))
        except (BlockingIOError, InterruptedError):
            return
        if not data:
            self.close()
            return
        self._quiet_checks = 0
        if self._hello is not None:
            self._take(self._hello.origin, data)
            return
        self._begun += data
        if len(self._begun) == wire.HELLO_BYTES:
            self._handle_hello(wire.decode_hello(self._begun))

    def _handle_hello(self, hello: wire.PeerHello) -> None:
        listener = self._listener
        problem = listener.introductions.refusal_of_sender(hello.origin) or self._not_me(hello)
        if problem:
            listener.dropped["frame_of_stranger"] += 1
            self._refuse(problem)
            return
        self._send(wire.encode_verdict(""))
        if self._closed:
            return
        self._hello = hello
        self._timer.cancel()
        self._timer = self._loop.call_later(listener.options.keepalive_timeout_ms / 1000, self._watch)
        listener.identified(hello, self)
        if hello.channel is Channel.BULK and not self._closed:
            self._read(False)
            self._bulk = FrameReader(
                listener.security.bulk(self._socket),
                f"bulk {hello.origin.node} to {hello.to_node}",
                incarnation=hello.origin.incarnation,
                bytes_max=listener.options.message_bytes_max,
                look_ms=listener.options.keepalive_timeout_ms,
                heard=self._note_sign_of_life,
                received=self._handle_bulk,
                ended=self._broken,
                post=listener.post,
            )

    # --- callbacks from the bulk reader thread ----------------------------------------------------------------------

    def _note_sign_of_life(self) -> None:
        self._quiet_checks = 0

    def _handle_bulk(self, envelopes: Sequence[Envelope], dropped: Counter[str]) -> None:
        self._listener.dropped.update(dropped)
        if self._hello is not None and self._same_folder(self._hello.origin) and envelopes:
            self._deliver(self._hello.origin.node, envelopes)

    def _broken(self, error: Exception) -> None:
        if self._closed:
            return
        if isinstance(error, BadFrame):
            self._listener.dropped["bad_frame"] += 1
        elif not isinstance(error, OSError):
            self._listener.dropped["link_failed"] += 1
            _log.error("receiving from node %s", self._hello and self._hello.origin.node, exc_info=error)
        self.close()

    def _not_me(self, hello: wire.PeerHello) -> str:
        node, uuid = self._listener.node, self._listener.introductions.uuid
        if (hello.to_node, hello.to_uuid) == (node, uuid):
            return ""
        return (
            f"to_node, to_uuid: {hello.to_node}, {hello.to_uuid.hex()}, but this address belongs to node {node} with "
            f"data directory {uuid.hex()}; check the port forwarding (--dial)"
        )

    # --- control ----------------------------------------------------------------------------------------------------

    def _take(self, origin: wire.Origin, data: bytes) -> None:
        """Decode all frames that `data` completes, and deliver their messages together."""
        if not self._same_folder(origin):
            return
        sound: list[Envelope] = []
        try:
            for header, payload in self._frames.cut(data):
                envelopes = decode(header, payload, origin.incarnation)
                sound += next(step for step in verified(envelopes, self._listener.dropped) if step is not None)
        finally:
            if sound:
                self._deliver(origin.node, sound)

    def _same_folder(self, origin: wire.Origin) -> bool:
        if self._listener.introductions.known(origin.node) == origin.node_uuid:
            return True
        # The node's data directory has been replaced since the connection opened.
        self._listener.dropped["frame_of_stranger"] += 1
        self.close()
        return False

    def _deliver(self, node: NodeId, envelopes: Sequence[Envelope]) -> None:
        if self._listener.receiver is not None:
            self._listener.receiver.received(node, envelopes)
