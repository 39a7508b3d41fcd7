"""Dial one connection to a peer, and write frames (batches of messages) to it from a queue.

The connection opens with a hello message that identifies this node, and no frame is sent until the peer accepts it.
Messages stay in the queue while the connection has no room. The sender periodically checks for keepalives from the
peer. It disconnects if more than `TransportOptions.quiet_checks_max` checks in a row find none.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.addresses import split
from paramserver.consensus.transport.codec import encode
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import Channel, Envelope
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.queues import SendQueue
from paramserver.consensus.transport.security import Security
from paramserver.consensus.transport.sockets import wire
from paramserver.consensus.transport.sockets.threads import DONT_WAIT
from paramserver.consensus.transport.sockets.writer import SocketWriter

_log = logging.getLogger(__name__)
READ_BYTES = 4096
BURST_S = 0.0005
"""If a message follows the previous one within this time, it waits for the next iteration of the event loop. The
messages of a burst can then share a frame.
"""


class ConnectionEnded(ConnectionError):
    """The other end closed the connection."""


class FrameSender:
    """The sending end of one channel (control or bulk). It has one connection at a time.

    `where` returns the peer's address for frames, and `uuid` returns the expected UUID of its data directory. Both
    values come from the last handshake.
    """

    def __init__(
        self,
        channel: Channel,
        *,
        node: NodeId,
        origin: wire.Origin,
        queue: SendQueue,
        options: TransportOptions,
        dropped: Counter[str],
        security: Security,
        where: Callable[[], str],
        uuid: Callable[[], bytes],
    ) -> None:
        self._channel = channel
        self._node = node
        self._origin = origin
        self.queue = queue
        self._options = options
        self._dropped = dropped
        self._security = security
        self._where = where
        self._uuid = uuid
        self._refusal = self._failure = ""
        self._writer: SocketWriter | None = None
        """The writer of the current connection, if there is one."""
        self._ended = asyncio.Event()
        """Ends the current connection."""
        self._held = False
        """Whether queued messages wait for a call of `_resume`, which is scheduled or follows when there is room."""
        self._quiet_checks = 0
        self._sent_s = 0.0

    async def run(self) -> None:
        """Connect, send and reconnect until cancelled."""
        pause_ms = self._options.reconnect_ms_min
        while True:
            try:
                await self.serve(await self.dial())
                pause_ms = self._options.reconnect_ms_min
            except OSError, BadFrame:
                pass  # The peer is unreachable or rejected this node. A rejection has already been logged and counted.
            except Exception as error:
                self._failed(error)
            self._dropped["bulk_broken"] += 1
            self._dropped["connection_lost"] += self.queue.clear()
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(2 * pause_ms, self._options.reconnect_ms_max)

    def _failed(self, error: Exception) -> None:
        """Log and count an unexpected error. The sender keeps running, because nothing would restart it."""
        self._dropped["link_failed"] += 1
        text = f"{type(error).__name__}: {error}"
        if text != self._failure:
            self._failure = text
            _log.error("the %s link to node %d: %s", self._channel.name.lower(), self._node, text, exc_info=error)

    # --- opening ----------------------------------------------------------------------------------------------------

    async def dial(self) -> socket.socket:
        """Open a connection. Raises `OSError`, or `BadFrame` if the other end rejects it or is not a cluster node."""
        async with asyncio.timeout(self._options.introduce_ms / 1000):
            connection = await self._security.dialled(await self._connect(), split(self._where())[0])
            try:
                await self._open(connection)
            except BadFrame as error:
                connection.close()
                self._note_refusal(str(error))
                raise
            except BaseException:
                connection.close()
                raise
        self._refusal = ""
        return connection

    async def _connect(self) -> socket.socket:
        """Try each of the host's addresses in turn, because the peer may listen on only one of them."""
        loop = asyncio.get_running_loop()
        host, port = split(self._where())
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        problem = OSError(f"{host} has no address")
        for family, kind, protocol, _, address in found:
            try:
                # Split the timeout, so that an unresponsive address leaves time for the others.
                async with asyncio.timeout(self._options.introduce_ms / 1000 / len(found)):
                    return await _connected(RESERVE.open(partial(socket.socket, family, kind, protocol)), address)
            except OSError as error:
                problem = error
        raise problem

    async def _open(self, connection: socket.socket) -> None:
        hello = wire.PeerHello(self._channel, self._origin, self._node, self._uuid())
        await asyncio.get_running_loop().sock_sendall(connection, wire.encode_hello(hello))
        head = await _exactly(connection, wire.VERDICT_BYTES)
        refusal = wire.decode_verdict(head, await _exactly(connection, wire.verdict_text_bytes(head)))
        if refusal:
            raise BadFrame(refusal)

    def _note_refusal(self, text: str) -> None:
        self._dropped["connection_refused"] += 1
        if text != self._refusal:
            self._refusal = text
            _log.error("node %d at %s rejects this node's frames: %s", self._node, self._where(), text)

    # --- sending ----------------------------------------------------------------------------------------------------

    async def serve(self, connection: socket.socket) -> None:
        """Send what is queued until the connection ends, and close it. May raise `OSError`."""
        loop, descriptor = asyncio.get_running_loop(), connection.fileno()
        self._quiet_checks = 0
        self._ended = ended = asyncio.Event()
        sending = self._security.bulk(connection) if self._channel is Channel.BULK else connection
        self._writer = writer = SocketWriter(sending, room=self._resume, broken=ended.set)
        watching = asyncio.create_task(self._watch(writer), name=f"peer-{self._node}-watch")
        loop.add_reader(descriptor, self._read, connection)
        try:
            self._resume()
            await ended.wait()
        finally:
            self._writer = None
            watching.cancel()
            loop.remove_reader(descriptor)
            writer.close()

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Send the envelopes now if possible, and otherwise queue them. A full queue drops and counts them."""
        if lost := self.queue.put(envelopes):
            self._dropped["send_queue_full"] += lost
        if self._held:
            return
        if time.monotonic() - self._sent_s < BURST_S:
            self._held = True
            asyncio.get_running_loop().call_soon(self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        """Write the queued messages as far as the connection has room."""
        writer, queue, options = self._writer, self.queue, self._options
        self._held = writer is None
        try:
            while writer is not None and queue.size_bytes and not self._held:
                envelopes = queue.take(envelopes_max=options.frame_envelopes_max, bytes_max=options.frame_bytes_max)
                self._held = not writer.send(wire.frame_parts(*encode(envelopes)))
                self._sent_s = time.monotonic()
        except Exception as error:
            self._failed(error)
            self._end()

    def _end(self) -> None:
        self._writer = None
        self._ended.set()

    # --- keepalives -------------------------------------------------------------------------------------------------

    def _read(self, connection: socket.socket) -> None:
        """Read the peer's keepalives, which are the only data that it sends on this connection."""
        try:
            data = connection.recv(READ_BYTES, DONT_WAIT)
        except BlockingIOError, InterruptedError:
            return
        except OSError:
            data = b""
        self._quiet_checks = 0
        if not data:
            self._end()
            asyncio.get_running_loop().remove_reader(connection.fileno())

    async def _watch(self, writer: SocketWriter) -> None:
        while True:
            await asyncio.sleep(self._options.keepalive_timeout_ms / 1000)
            self._quiet_checks += 1
            if self._quiet_checks > self._options.quiet_checks_max:
                self._dropped["connection_silent"] += 1
                self._end()
                return
            if not self._held:
                self._held = not writer.send([memoryview(wire.beat())])


async def _connected(connection: socket.socket, address: tuple[Any, ...]) -> socket.socket:
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection


async def _exactly(connection: socket.socket, length: int) -> bytes:
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < length:
        more = await loop.sock_recv(connection, length - len(data))
        if not more:
            raise ConnectionEnded
        data += more
    return data
