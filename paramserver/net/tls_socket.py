"""A connection under TLS that is used like the plain socket in its place.

Owns the handshake, on an event loop or a thread. OpenSSL encrypts and decrypts in memory, up to WHOLE_BYTES at a time,
and the plain socket below carries the result: so the kernel waits and keeps time-outs as it does for plain connections,
and is called a few times for a block, not for each record of 16 KiB. Invariants: one thread may send while another
receives, and an event loop may do either; OpenSSL is never entered twice at a time; bytes that have come and were not
asked for are told by `pending`, because no event loop hears of them. Must not know: what is sent, who may send it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeAlias, cast

RECORD_BYTES = 16 << 10
"""What TLS encrypts in one piece, at most. Shorter pieces are joined."""
WHOLE_BYTES = 512 << 10
"""Encrypted, or received, before the kernel, or OpenSSL, has its turn."""

Buffer: TypeAlias = "bytes | bytearray | memoryview"


_turn = threading.Lock()
"""Of the thread that decrypts a block. Python lets the interpreter go for each record; threads that do so at the same
time wake each other each time, which costs as much again as decrypting."""


def _forked() -> None:
    global _turn
    _turn = threading.Lock()


os.register_at_fork(after_in_child=_forked)


class TlsSocket:
    """As much of `socket.socket` as our connections use."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, host: str | None) -> None:
        """Before its handshake. `host`: whom a client dialled; None: this end is the server."""
        self._connection = connection
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self._entered = threading.Lock()
        self._starved = False
        """Whether OpenSSL wants more bytes before it can give any."""
        self._received = memoryview(bytearray(RECORD_BYTES))
        self._unsent = memoryview(b"")
        self._unsent_stands_for = 0
        """Bytes that somebody wanted to send, of which `_unsent` is the rest."""

    # --- receiving

    def recv_into(self, buffer: Buffer, nbytes: int = 0, flags: int = 0) -> int:
        into = memoryview(buffer).cast("B")
        at = self._decrypt(into)
        while at < len(into) and (not at or flags & socket.MSG_WAITALL):
            try:
                if not self._receive(len(into) - at, flags):
                    break
            except BlockingIOError:
                if at:
                    break
                raise
            at += self._decrypt(into[at:])
        return at

    def _receive(self, wanted: int, flags: int) -> int:
        """Take encrypted bytes from the kernel; returns how many. Raises what the plain socket does."""
        surely = wanted - RECORD_BYTES  # for OpenSSL may hold all of a record but its end
        if surely <= 0 or not flags & socket.MSG_WAITALL:
            surely, flags = len(self._received), flags & ~socket.MSG_WAITALL
        elif len(self._received) < WHOLE_BYTES:
            self._received = memoryview(bytearray(WHOLE_BYTES))
        count = self._connection.recv_into(self._received[:surely], 0, flags)
        with self._entered:
            self._incoming.write(self._received[:count])
        return count

    def _decrypt(self, into: memoryview) -> int:
        """As much as there is."""
        at = 0
        # An event loop, which reads little at a time, waits for no block of others.
        with _turn if len(into) > RECORD_BYTES else contextlib.nullcontext(), self._entered:
            try:
                while at < len(into) and (count := cast(int, self.tls.read(len(into) - at, into[at:]))):
                    at += count
                self._starved = False
            except ssl.SSLWantReadError:
                self._starved = True
        return at

    def recv(self, length: int, flags: int = 0) -> bytes:
        data = bytearray(length)
        return bytes(data[: self.recv_into(data, 0, flags)])

    def pending(self) -> int:
        """Bytes that can be received although the kernel has none."""
        return 0 if self._starved else self.tls.pending() + self._incoming.pending

    # --- sending

    def send(self, data: Buffer, flags: int = 0) -> int:
        return self.sendmsg([data], (), flags)

    def sendall(self, data: Buffer) -> None:
        """Of a connection that blocks."""
        if self.send(data) < len(data):
            raise TimeoutError

    def sendmsg(self, buffers: Iterable[Buffer], _ancillary: Sequence[Any] = (), flags: int = 0) -> int:
        """What did not go has to be sent next: its beginning is encrypted."""
        sent = 0
        try:
            sent = self._flush(flags)
            for piece in _pieces(buffers, sent):
                with self._entered:
                    self.tls.write(piece)
                self._unsent_stands_for += len(piece)
                if len(piece) >= RECORD_BYTES:  # a header goes with what follows it
                    sent += self._flush(flags)
            sent += self._flush(flags)
        except BlockingIOError:
            if not sent:
                raise
        return sent

    def _flush(self, flags: int) -> int:
        """Returns how many bytes went for which somebody still waits."""
        if not self._unsent:
            with self._entered:
                self._unsent = memoryview(self._outgoing.read())
        while self._unsent:
            self._unsent = self._unsent[self._connection.send(self._unsent, flags) :]
        sent, self._unsent_stands_for = self._unsent_stands_for, 0
        return sent

    # --- as the kernel does it

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        if (level, option) != (socket.SOL_SOCKET, socket.SO_RCVLOWAT):  # it would count encrypted bytes
            self._connection.setsockopt(level, option, value)

    def getsockopt(self, level: int, option: int, length: int) -> bytes:
        return self._connection.getsockopt(level, option, length)

    def setblocking(self, blocking: bool) -> None:
        self._connection.setblocking(blocking)

    def settimeout(self, timeout_s: float | None) -> None:
        self._connection.settimeout(timeout_s)

    def gettimeout(self) -> float | None:
        return self._connection.gettimeout()

    def fileno(self) -> int:
        return self._connection.fileno()

    def getsockname(self) -> Any:
        return self._connection.getsockname()

    def getpeername(self) -> Any:
        return self._connection.getpeername()

    def shutdown(self, how: int) -> None:
        self._connection.shutdown(how)

    def close(self) -> None:
        self._connection.close()

    # --- the handshake

    def handshake(self) -> bool:
        """As far as it goes with what has come; whether it is over. Raises `ssl.SSLError`."""
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def says(self) -> bytes:
        """What the other end has to be told."""
        return self._outgoing.read()

    def hears(self, data: bytes) -> None:
        """Empty: the end."""
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def give_up(self) -> None:
        """Close it, and tell the other end why, if that has to do with the handshake."""
        with contextlib.suppress(OSError):
            self._connection.send(self.says(), socket.MSG_DONTWAIT)
        self._connection.close()


def _pieces(buffers: Iterable[Buffer], skipped: int) -> Iterator[memoryview]:
    """The same bytes, after the first `skipped`, in pieces to encrypt at a time."""
    small: list[memoryview] = []
    size = 0
    for buffer in buffers:
        view = memoryview(buffer).cast("B")
        view, skipped = view[skipped:], max(0, skipped - len(view))
        if small and size + len(view) > RECORD_BYTES:
            yield memoryview(b"".join(small))
            small, size = [], 0
        if len(view) >= RECORD_BYTES:
            for at in range(0, len(view), WHOLE_BYTES):
                yield view[at : at + WHOLE_BYTES]
        elif view:
            small.append(view)
            size += len(view)
    if small:
        yield memoryview(b"".join(small))


# --- handshakes -----------------------------------------------------------------------------------------------------


async def secure(connection: socket.socket, context: ssl.SSLContext, host: str | None = None) -> socket.socket:
    """The connection after its handshake, on the event loop; `host` is whom a client dialled. Closes it and raises
    `OSError` if the two do not trust each other."""
    loop = asyncio.get_running_loop()
    secured = TlsSocket(connection, context, host)
    try:
        while not secured.handshake():
            await loop.sock_sendall(connection, secured.says())
            secured.hears(await loop.sock_recv(connection, RECORD_BYTES))
        await loop.sock_sendall(connection, secured.says())
        return cast(socket.socket, secured)
    except BaseException:
        secured.give_up()
        raise


def secure_blocking(connection: socket.socket, context: ssl.SSLContext, host: str) -> socket.socket:
    """The same on a thread, within the connection's own time-out."""
    secured = TlsSocket(connection, context, host)
    try:
        while not secured.handshake():
            connection.sendall(secured.says())
            secured.hears(connection.recv(RECORD_BYTES))
        connection.sendall(secured.says())
        return cast(socket.socket, secured)
    except BaseException:
        secured.give_up()
        raise


def certificate_of(connection: socket.socket) -> bytes:
    """The other end's, as PEM."""
    return ssl.DER_cert_to_PEM_cert(cast(TlsSocket, connection).tls.getpeercert(True) or b"").encode()
