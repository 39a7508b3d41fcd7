"""Dial one connection to a peer, and write frames (batches of messages) to it from a queue.

The connection opens with a hello message that identifies this node, and no frame is sent until the peer accepts it.
Large payloads go from the caller's buffers to the socket without a copy. The link periodically checks for keepalives
from the peer. It disconnects if more than `TransportOptions.quiet_checks_max` checks in a row find none.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias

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
from paramserver.consensus.transport.sockets.threads import FrameSender

_log = logging.getLogger(__name__)
WRITE_BYTES = 1 << 20
"""The maximum size of one write to the kernel. The event loop is blocked during the write."""
PIECES_MAX = 64
READ_BYTES = 4096
BURST_S = 0.001
"""If a message follows the previous one within this time, it is queued instead of being sent directly. The messages of
a burst can then share a frame.
"""

WriteNow: TypeAlias = Callable[[list[memoryview]], list[memoryview]]
"""Sends as much of a frame as it can without waiting, and returns the rest."""


class ConnectionEnded(ConnectionError):
    """The other end closed the connection."""


class FrameLink:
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
        self._queue = queue
        self._options = options
        self._dropped = dropped
        self._security = security
        self._where = where
        self._uuid = uuid
        self._refusal = self._failure = ""
        self._lost = False
        self._beat_due = False
        self._turn_bytes = 0
        self._quiet_checks = 0
        self._waiter: asyncio.Future[None] | None = None
        self._sent_s = 0.0
        self._unsent: list[memoryview] = []
        """The unsent bytes of a frame that `_bypass` started to write directly."""

    async def run(self) -> None:
        """Connect, send and reconnect until cancelled."""
        pause_ms = self._options.reconnect_ms_min
        while True:
            try:
                await self.serve(await self.dial())
                pause_ms = self._options.reconnect_ms_min
            except (OSError, BadFrame):
                pass  # The peer is unreachable or rejected this node. A rejection has already been logged and counted.
            except Exception as error:
                self._failed(error)
            self._dropped["bulk_broken"] += 1
            self._dropped["connection_lost"] += self._queue.clear()
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(2 * pause_ms, self._options.reconnect_ms_max)

    def _failed(self, error: Exception) -> None:
        """Log and count an unexpected error. The link keeps running, because nothing would restart it."""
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
        loop = asyncio.get_running_loop()
        self._lost = self._beat_due = False
        self._quiet_checks = 0
        self._unsent = []
        watching = asyncio.create_task(self._watch(), name=f"peer-{self._node}-watch")
        loop.add_reader(connection.fileno(), self._read, connection)
        sender = None
        if self._channel is Channel.BULK:
            sender = FrameSender(self._security.bulk(connection), room=self._wake, broken=self._end)
        try:
            if sender is None:
                await self._pump(lambda parts: self._write(connection, parts), partial(_write_now, connection))
            else:
                await self._pump(lambda parts: self._hand(sender, parts), partial(_hand_now, sender))
        finally:
            watching.cancel()
            loop.remove_reader(connection.fileno())
            loop.remove_writer(connection.fileno())
            if sender is None:
                connection.close()
                RESERVE.refill()
            else:
                sender.close()

    async def _pump(self, write: Callable[[list[memoryview]], Awaitable[None]], write_now: WriteNow) -> None:
        queue = self._queue
        bypass = partial(self._bypass, write_now)
        while not self._lost:
            if self._unsent:
                await write(self._unsent)
                self._unsent = []
                continue
            batch = self._take()
            if batch:
                await write(wire.frame_parts(*encode(batch)))
                self._sent_s = time.monotonic()
            elif self._beat_due:
                self._beat_due = False
                await write([memoryview(wire.beat())])
            else:
                queue.bypass = bypass
                try:
                    await queue.wait()
                finally:
                    queue.bypass = None

    def _take(self) -> list[Envelope]:
        options = self._options
        return self._queue.take(envelopes_max=options.frame_envelopes_max, bytes_max=options.frame_bytes_max)

    def _bypass(self, write_now: WriteNow) -> None:
        """Send as much of the queue as an idle connection takes without waiting.

        Sending directly avoids waking `_pump`. That wake-up costs as much as the send itself.
        """
        now_s = time.monotonic()
        if self._lost or now_s - self._sent_s < BURST_S:
            return
        self._sent_s = now_s
        try:
            while self._queue and not self._unsent:
                self._unsent = write_now(wire.frame_parts(*encode(self._take())))
        except Exception as error:
            self._failed(error)
            self._end()
        if self._unsent:
            self._queue.wake()

    async def _hand(self, sender: FrameSender, parts: list[memoryview]) -> None:
        """Pass a frame to the bulk channel's sender thread, and wait until that thread has room for another."""
        sender.send(parts)
        while not self._lost and sender.full():
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        self._waiter = None

    async def _write(self, connection: socket.socket, parts: list[memoryview]) -> None:
        """Write a complete frame. Yield to the event loop after every `WRITE_BYTES`, counted across frames."""
        at = 0
        while at < len(parts):
            piece, total = [], 0
            for part in parts[at : at + PIECES_MAX]:
                piece.append(part[: WRITE_BYTES - total])
                total += len(piece[-1])
                if total >= WRITE_BYTES:
                    break
            try:
                sent = connection.sendmsg(piece)
            except (BlockingIOError, InterruptedError):
                await self._writable(connection)
                continue
            while at < len(parts) and sent >= len(parts[at]):
                sent -= len(parts[at])
                at += 1
            if sent:
                parts[at] = parts[at][sent:]
            self._turn_bytes += total
            if self._turn_bytes >= WRITE_BYTES:
                self._turn_bytes = 0
                await asyncio.sleep(0)

    async def _writable(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        self._waiter = loop.create_future()
        loop.add_writer(connection.fileno(), self._wake)
        try:
            if not self._lost:
                await self._waiter
        finally:
            loop.remove_writer(connection.fileno())
            self._waiter = None
        if self._lost:
            raise ConnectionEnded

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # --- keepalives -------------------------------------------------------------------------------------------------

    def _read(self, connection: socket.socket) -> None:
        """Read the peer's keepalives, which are the only data that it sends on this connection."""
        try:
            data = connection.recv(READ_BYTES, socket.MSG_DONTWAIT)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            data = b""
        self._quiet_checks = 0
        if not data:
            self._end()
            asyncio.get_running_loop().remove_reader(connection.fileno())

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(self._options.keepalive_timeout_ms / 1000)
            self._quiet_checks += 1
            if self._quiet_checks > self._options.quiet_checks_max:
                self._dropped["connection_silent"] += 1
                self._end()
                return
            self._beat_due = True
            self._queue.wake()

    def _end(self) -> None:
        self._lost = True
        self._queue.wake()
        self._wake()


def _write_now(connection: socket.socket, parts: list[memoryview]) -> list[memoryview]:
    if len(parts) > 1:
        return parts
    try:
        sent = connection.sendmsg(parts)
    except OSError:
        return parts  # `_pump` will wait for buffer space or hit the same error.
    return [parts[0][sent:]] if sent < len(parts[0]) else []


def _hand_now(sender: FrameSender, parts: list[memoryview]) -> list[memoryview]:
    if sender.full():
        return parts
    sender.send(parts)
    return []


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
