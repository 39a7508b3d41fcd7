"""The protocol of data connections (lanes): TCP connections that carry gradients and weights outside gRPC.

A lane carries either one push stream (a worker's gradients and the responses to them) or a series of pulls (reads of
weights). It is set up inside a gRPC call:

1. The server offers a port and a random key. The key can be used only once.
2. The client connects and sends a hello with the key. The server responds with a welcome.
3. For a push stream, the client reports on the gRPC call whether it uses the lane.

Each frame has an 8-byte prefix, a protobuf header and a payload. The prefix holds "LF" and the lengths of the header
and the payload. A payload larger than a run of blocks (`paramserver.wire.runs`) is rejected before it is read.

A payload is sent directly from the caller's buffer and received into a new buffer of its own. Sending and receiving
block and release the GIL, so they run on threads (`lane_threads.py`).
"""

from __future__ import annotations

import contextlib
import socket
import struct
from dataclasses import dataclass

import numpy as np

from paramserver.common.errors import invalid
from paramserver.net import flow
from paramserver.net.tls import Certificates
from paramserver.net.tls_socket import secure_blocking
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import join_frame, parse_header, split_frame
from paramserver.wire.runs import RUN_BYTES_MAX, RUN_HEADER_BYTES_MAX

VERSION = 1
KEY_BYTES = 16
_HELLO, _WELCOME = b"PSLANE1>", b"PSLANE1<"
HELLO_BYTES = len(_HELLO) + KEY_BYTES
_PREFIX = struct.Struct("<2sHI")
PREFIX_BYTES = _PREFIX.size
_MAGIC = b"LF"
STALLED, CUT_SHORT = "the connection stalled within a frame", "the connection ended within a frame"
_EMPTY = memoryview(b"")
END = b"", b""
"""The empty frame that marks the end of a pull."""
ANSWER_S = 4.0
"""How long a client waits for the server's handshake response after the TCP connection is open. This allows for a busy
server, which needs several iterations of its event loop for the handshake. The server keeps an offered key valid
slightly longer than this.
"""
REPLY_STALL_MS = 20_000
"""A client abandons a lane if a partly received reply stalls for this long. Sending has no such limit, because a server
deliberately stops reading from a rank that is ahead of the others.
"""
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""The TCP keepalive settings: the idle time and probe interval in seconds, and the number of probes. Keepalive is
needed because a lane is silent between steps, and firewalls drop silent connections.
"""


class LaneBroken(ConnectionError):
    """The connection ended or stalled in the middle of a frame, or it carried invalid data."""


@dataclass(frozen=True, slots=True)
class LaneOffer:
    """A server's invitation to open a lane. `port` is on the host at which the client reached the server."""

    port: int
    key: bytes
    version: int = VERSION


# --- Negotiation inside the gRPC stream


def encode_offer(offer: LaneOffer) -> bytes:
    header = pb.BlockHeader(lane=pb.LaneOffer(version=offer.version, port=offer.port, key=offer.key))
    return join_frame(header.SerializeToString(), b"")


def decode_offer(data: bytes) -> LaneOffer | None:
    """Return the offer in the server's first reply, or None if that reply is not an offer."""
    parts = split_frame(data)
    if parts is None or len(parts[1]):
        return None
    header = parse_header(pb.BlockHeader, bytes(parts[0]))
    if not header.HasField("lane"):
        return None
    return LaneOffer(header.lane.port, header.lane.key, header.lane.version)


def encode_answer(taken: bool) -> bytes:
    answer = pb.LANE_TAKEN if taken else pb.LANE_DECLINED
    return join_frame(pb.PushHeader(lane=answer).SerializeToString(), b"")


def decode_answer(data: bytes) -> bool:
    """Return whether the client accepted the offer. Raise `Refusal` if the frame is not a response to an offer."""
    parts = split_frame(data)
    answer = parse_header(pb.PushHeader, bytes(parts[0])).lane if parts is not None else pb.LANE_ANSWER_UNSPECIFIED
    if answer not in (pb.LANE_TAKEN, pb.LANE_DECLINED):
        raise invalid("lane", "a response to the data connection (lane) offer", "another frame")
    return answer == pb.LANE_TAKEN


# --- Opening a lane


def connect(host: str, offer: LaneOffer, *, timeout_s: float, certificates: Certificates | None = None) -> Lane:
    """Open the client's end of a lane, using TLS if `certificates` is given.

    `timeout_s` limits the TCP connect. Raise `OSError` if the port is unreachable or the peer does not accept the key.
    """
    host = host.removesuffix(".")  # Names in /etc/hosts and in certificates have no trailing dot.
    connection = socket.create_connection((host, offer.port), timeout_s)
    connection.settimeout(ANSWER_S)
    try:
        if certificates is not None:
            connection = secure_blocking(connection, certificates.current().client, certificates.name_of(host))
        connection.sendall(_HELLO + offer.key)
        if connection.recv(len(_WELCOME), socket.MSG_WAITALL) != _WELCOME:
            raise LaneBroken("the server did not accept the connection's key")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval(REPLY_STALL_MS))
        return Lane(connection)
    except BaseException:
        connection.close()
        raise


def key_in(hello: bytes) -> bytes:
    """Return the key in a hello, or empty bytes if the peer uses another protocol."""
    return hello[len(_HELLO) :] if hello.startswith(_HELLO) else b""


def may_begin(hello: bytes) -> bool:
    """Return whether these bytes could be the start of a valid hello."""
    return (_HELLO + hello[len(_HELLO) :]).startswith(hello)


def accepted(connection: socket.socket, *, stall_ms: int) -> Lane:
    """Send the welcome after a valid hello, and return the server's end of the lane. May raise `OSError`."""
    connection.settimeout(None)
    connection.sendall(_WELCOME)
    return Lane(connection, stall_ms=stall_ms)


def timeval(ms: int) -> bytes:
    """Return the value of a socket option for a timeout."""
    return struct.pack("@ll", ms // 1000, ms % 1000 * 1000)


def framed(header: bytes, *payloads: memoryview | bytes) -> list[memoryview]:
    """Return the buffers of a frame, for `sendmsg`. Its payload is the concatenation of these buffers of bytes."""
    head = _PREFIX.pack(_MAGIC, len(header), sum(map(len, payloads))) + header
    return [memoryview(part) for part in (head, *payloads) if len(part)]


def advance(parts: list[memoryview], sent: int) -> None:
    """Remove the first `sent` bytes from the buffers."""
    while parts and sent >= len(parts[0]):
        sent -= len(parts.pop(0))
    if sent:
        parts[0] = parts[0][sent:]


def sizes_in(prefix: bytearray | memoryview) -> tuple[int, int]:
    """Return the sizes of the header and the payload that a prefix announces. Raise `LaneBroken` if it is invalid."""
    magic, header_bytes, payload_bytes = _PREFIX.unpack_from(prefix)
    if magic != _MAGIC:
        raise LaneBroken("the received data is not a frame")
    if header_bytes > RUN_HEADER_BYTES_MAX or payload_bytes > RUN_BYTES_MAX:
        raise LaneBroken(
            f"received a header of {header_bytes} and a payload of {payload_bytes} bytes, "
            f"expected at most {RUN_HEADER_BYTES_MAX} and {RUN_BYTES_MAX}"
        )
    return header_bytes, payload_bytes


def buffers_for(prefix: bytearray) -> tuple[memoryview, memoryview]:
    """Allocate the header and payload buffers that a frame's prefix announces. Raise `LaneBroken` if it is invalid."""
    header_bytes, payload_bytes = sizes_in(prefix)
    # Unlike bytearray, np.empty does not fill the payload buffer with zeros.
    return memoryview(bytearray(header_bytes)), np.empty(payload_bytes, np.uint8).data if payload_bytes else _EMPTY


class Lane:
    """One end of a lane. One thread may send while another receives, and any thread may call `end`.

    If `stall_ms` is set, the lane breaks when a partly sent or partly received frame makes no progress for that long.
    It also breaks when the peer does not acknowledge sent data for twice that long.
    """

    def __init__(self, connection: socket.socket, *, stall_ms: int = 0) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if stall_ms:
            limit = timeval(stall_ms)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
            if hasattr(socket, "TCP_USER_TIMEOUT"):
                # Without this option, the kernel retransmits unacknowledged data for about 15 minutes. The limit is
                # twice the send timeout. If a client stops reading, the send timeout therefore fires first, and the
                # client learns why it was disconnected.
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 2 * stall_ms)
        self.bare = connection
        """The socket without flow control."""
        self._connection = flow.controlled(connection, flow.LANE_BYTES)
        self.stall_ms = stall_ms
        self._prefix = bytearray(_PREFIX.size)

    @property
    def connection(self) -> socket.socket:
        """The socket, for a caller that polls it instead of calling `send` and `receive`."""
        return self._connection

    def send(self, header: bytes, payload: memoryview | bytes) -> None:
        """Send a frame, and return when the kernel has accepted all of it. May raise `OSError`."""
        parts = framed(header, payload)
        while parts:
            advance(parts, self._connection.sendmsg(parts))

    def receive(self) -> tuple[bytes, memoryview] | None:
        """Return the next frame's header and payload, or None at the end of the stream. May raise `OSError`."""
        if not self._fill(memoryview(self._prefix), idle=True):
            return None
        header, payload = buffers_for(self._prefix)
        self._fill(header)
        self._fill(payload)
        return bytes(header), payload.toreadonly()

    def _fill(self, into: memoryview, *, idle: bool = False) -> bool:
        """Fill the buffer and return True.

        With `idle`, wait indefinitely for the first byte, and return False if the stream ends before that byte.
        """
        at = 0
        while at < len(into):
            try:
                count = self._connection.recv_into(into[at:], 0, socket.MSG_WAITALL)
            except BlockingIOError:
                if idle and not at:
                    continue
                raise LaneBroken(STALLED) from None
            if not count:
                if idle and not at:
                    return False
                raise LaneBroken(CUT_SHORT)
            at += count
        return True

    def end(self) -> None:
        """Shut down both directions, which wakes any thread that is sending or receiving."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def finish(self) -> None:
        """Shut down the sending direction. Data that was already sent is still delivered."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the socket. Call this only when no thread uses the lane any more."""
        self._connection.close()
