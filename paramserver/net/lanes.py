"""A lane: a TCP connection of its own for the frames of one push stream, or for the blocks of one pull after the other,
so that blocks pass by gRPC and event loops.

Owns how a lane is agreed on (an offer and an answer within the gRPC stream, a key that opens it once) and the bytes on
it. Invariants: nothing is received beyond a block's size; a payload is received into memory of its own, whole, and sent
from where it lies; both block, with the interpreter let go, so they are called on threads. Must not know: what frames
mean, event loops.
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
from paramserver.wire.frames import HEADER_BYTES_MAX, PAYLOAD_BYTES_MAX, join_frame, parse_header, split_frame

VERSION = 1
KEY_BYTES = 16
_HELLO, _WELCOME = b"PSLANE1>", b"PSLANE1<"
HELLO_BYTES = len(_HELLO) + KEY_BYTES
_PREFIX = struct.Struct("<2sHI")
PREFIX_BYTES = _PREFIX.size
_MAGIC = b"LF"
STALLED, CUT_SHORT = "nothing more comes of a frame", "it ended within a frame"
_EMPTY = memoryview(b"")
END = b"", b""
"""The frame after the last block of a pull."""
ANSWER_S = 4.0
"""For a server that took the connection, and is busy: a handshake needs several turns of its event loop. It keeps a key
a little longer."""
REPLY_STALL_MS = 20_000
"""A client gives a lane up when nothing more comes of a reply for so long. Its sending has no such limit, because a
server holds back a rank that is ahead."""
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""Seconds, seconds and probes: between steps a lane is silent, and firewalls forget connections that are."""


class LaneBroken(ConnectionError):
    """The connection ended within a frame, or what came is none."""


@dataclass(frozen=True, slots=True)
class LaneOffer:
    """`port`: of the host at which the client reached the server."""

    port: int
    key: bytes
    version: int = VERSION


# --- agreeing, within the gRPC stream -------------------------------------------------------------------------------


def encode_offer(offer: LaneOffer) -> bytes:
    header = pb.BlockHeader(lane=pb.LaneOffer(version=offer.version, port=offer.port, key=offer.key))
    return join_frame(header.SerializeToString(), b"")


def decode_offer(data: bytes) -> LaneOffer | None:
    """None: the server's first reply is no offer."""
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
    """Whether the client took the offer. Raises `Refusal` for any other frame."""
    parts = split_frame(data)
    answer = parse_header(pb.PushHeader, bytes(parts[0])).lane if parts is not None else pb.LANE_ANSWER_UNSPECIFIED
    if answer not in (pb.LANE_TAKEN, pb.LANE_DECLINED):
        raise invalid("lane", "an answer to the offer of a lane", "another frame")
    return answer == pb.LANE_TAKEN


# --- opening --------------------------------------------------------------------------------------------------------


def connect(host: str, offer: LaneOffer, *, timeout_s: float, certificates: Certificates | None = None) -> Lane:
    """The client's end; under TLS with `certificates`. `timeout_s`: until somebody takes the connection. Raises
    `OSError` where the way is shut, or somebody else answers."""
    host = host.removesuffix(".")  # names in /etc/hosts and in certificates have none
    connection = socket.create_connection((host, offer.port), timeout_s)
    connection.settimeout(ANSWER_S)
    try:
        if certificates is not None:
            connection = secure_blocking(connection, certificates.current().client, host)
        connection.sendall(_HELLO + offer.key)
        if connection.recv(len(_WELCOME), socket.MSG_WAITALL) != _WELCOME:
            raise LaneBroken("it was not taken up")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(REPLY_STALL_MS))
        return Lane(connection)
    except BaseException:
        connection.close()
        raise


def key_in(hello: bytes) -> bytes:
    """Empty: whoever connected speaks something else."""
    return hello[len(_HELLO) :] if hello.startswith(_HELLO) else b""


def may_begin(hello: bytes) -> bool:
    """Whether the rest of it may still come."""
    return (_HELLO + hello[len(_HELLO) :]).startswith(hello)


def accepted(connection: socket.socket, *, stall_ms: int) -> Lane:
    """The server's end, after a hello with a key that was good. Raises `OSError`."""
    connection.settimeout(None)
    connection.sendall(_WELCOME)
    return Lane(connection, stall_ms=stall_ms)


def _timeval(ms: int) -> bytes:
    return struct.pack("@ll", ms // 1000, ms % 1000 * 1000)


def framed(header: bytes, payload: memoryview | bytes) -> list[memoryview]:
    """The buffers of a frame, for `sendmsg`."""
    head = _PREFIX.pack(_MAGIC, len(header), len(payload)) + header
    return [memoryview(head), memoryview(payload).cast("B")] if len(payload) else [memoryview(head)]


def advance(parts: list[memoryview], sent: int) -> None:
    """Remove the first `sent` bytes from the buffers."""
    while parts and sent >= len(parts[0]):
        sent -= len(parts.pop(0))
    if sent:
        parts[0] = parts[0][sent:]


def buffers_for(prefix: bytearray) -> tuple[memoryview, memoryview]:
    """Memory for the header and the payload that follow the prefix of a frame. Raises `LaneBroken`."""
    magic, header_bytes, payload_bytes = _PREFIX.unpack(prefix)
    if magic != _MAGIC:
        raise LaneBroken("what came is no frame")
    if header_bytes > HEADER_BYTES_MAX or payload_bytes > PAYLOAD_BYTES_MAX:
        raise LaneBroken(
            f"a header of {header_bytes} and a payload of {payload_bytes} bytes, "
            f"expected at most {HEADER_BYTES_MAX} and {PAYLOAD_BYTES_MAX}"
        )
    # Unlike a bytearray, the payload is not filled with zeros first.
    return memoryview(bytearray(header_bytes)), np.empty(payload_bytes, np.uint8).data if payload_bytes else _EMPTY


class Lane:
    """One end. One thread may send and another receive; `end` may be called on any. With `stall_ms` a frame of which
    nothing more comes or goes for so long breaks it, and so does one that was sent and does not arrive."""

    def __init__(self, connection: socket.socket, *, stall_ms: int = 0) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if stall_ms:
            limit = _timeval(stall_ms)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
            if hasattr(socket, "TCP_USER_TIMEOUT"):
                # What the kernel took may never arrive, and it would go on trying for a quarter of an hour. Twice as
                # long, so that a client that reads nothing is told why it is ended.
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 2 * stall_ms)
        self._connection = flow.controlled(connection, flow.LANE_BYTES)
        self.stall_ms = stall_ms
        self._prefix = bytearray(_PREFIX.size)

    @property
    def connection(self) -> socket.socket:
        """For a caller that polls the socket instead of calling `send` and `receive`."""
        return self._connection

    def send(self, header: bytes, payload: memoryview | bytes) -> None:
        """Returns when the kernel has all of it. Raises `OSError`."""
        parts = framed(header, payload)
        while parts:
            advance(parts, self._connection.sendmsg(parts))

    def receive(self) -> tuple[bytes, memoryview] | None:
        """Header and payload of the next frame; None when the other end sends no more. Raises `OSError`."""
        if not self._fill(memoryview(self._prefix), idle=True):
            return None
        header, payload = buffers_for(self._prefix)
        self._fill(header)
        self._fill(payload)
        return bytes(header), payload.toreadonly()

    def _fill(self, into: memoryview, *, idle: bool = False) -> bool:
        """False: the end, before anything came. `idle`: a frame may be long in coming."""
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
        """Both directions: whoever sends or receives is told."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def finish(self) -> None:
        """Nothing more is sent; what was is delivered."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """When no thread uses it any more."""
        self._connection.close()
