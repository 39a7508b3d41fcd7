"""A TLS connection that can replace a plain socket, and the functions that perform its handshake.

OpenSSL encrypts and decrypts in memory, about WHOLE_BYTES at a time, and a plain socket carries the ciphertext.
Blocking and timeouts therefore work as they do without TLS. A large payload needs only a few system calls, instead of
one per 16 KiB record.

One thread may send while another receives, and either may be an event loop. A lock ensures that only one thread at a
time uses a connection's OpenSSL state. A selector cannot see bytes that are already buffered here, so an event loop
must also check `pending`.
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

from paramserver.net import tls_direct

RECORD_BYTES = 16 << 10
"""The maximum size of a TLS record. Buffers that fit in one record are joined before they are encrypted."""
WHOLE_BYTES = 512 << 10
"""The most bytes that one call encrypts, or that are received before they are decrypted."""
BURST_BYTES = 128 << 10
"""The most bytes that a read takes without waiting for them, once the connection has received more than a record."""
_WAIT_ALL, _DONT_WAIT = int(socket.MSG_WAITALL), int(socket.MSG_DONTWAIT)
"""The flags as plain integers, because each operation on an `IntFlag` runs Python code."""
_DELEGATED = "getsockopt setblocking settimeout gettimeout fileno getsockname getpeername shutdown close"
"""The methods of the plain socket that a `TlsSocket` has too. None of them transfers data."""

Buffer: TypeAlias = "bytes | bytearray | memoryview"


_turn = threading.Lock()
"""A process-wide lock that lets only one thread at a time decrypt a large buffer without `tls_direct`. Python releases
the GIL for each TLS record, so concurrent threads would wake each other at every record, which doubles the cost.
"""
os.register_at_fork(before=_turn.acquire, after_in_parent=_turn.release, after_in_child=_turn.release)


class TlsSocket:
    """A TLS connection with the subset of the `socket.socket` interface that this project uses."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, host: str | None) -> None:
        """Wrap a connection before its handshake. A client passes the `host` that it dialed, and a server None."""
        self._connection = connection
        for name in _DELEGATED.split():
            setattr(self, name, getattr(connection, name))
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self._direct = tls_direct.attach(self.tls)
        self._entered = threading.Lock()
        self._starved = False
        """Whether OpenSSL needs more ciphertext before it can return any plaintext."""
        self._received = memoryview(bytearray(RECORD_BYTES))
        self._unsent = memoryview(b"")
        self._unsent_stands_for = 0
        """The number of plaintext bytes that were encrypted but not yet reported as sent. `_unsent` holds their
        remaining ciphertext.
        """

    # --- Receiving

    def recv_into(self, buffer: Buffer, nbytes: int = 0, flags: int = 0) -> int:
        into, flags = memoryview(buffer).cast("B"), int(flags)
        at = self._decrypt(into, flags)
        while at < len(into) and (not at or flags & _WAIT_ALL):
            try:
                if not self._receive(len(into) - at, flags):
                    break
            except BlockingIOError:
                if at:
                    break
                raise
            at += self._decrypt(into[at:], flags)
        return at

    def _receive(self, wanted: int, flags: int) -> int:
        """Pass ciphertext from the socket to OpenSSL, and return the number of bytes. Socket errors propagate."""
        # With MSG_WAITALL, request only bytes that are certain to arrive. OpenSSL may already hold almost one complete
        # record of the wanted data, so request one record less.
        surely = wanted - RECORD_BYTES
        if surely <= 0 or not flags & _WAIT_ALL:
            surely, flags = len(self._received), flags & ~_WAIT_ALL
        elif len(self._received) < WHOLE_BYTES:
            self._received = memoryview(bytearray(WHOLE_BYTES))
        count = self._connection.recv_into(self._received[:surely], 0, flags)
        if count:
            # A connection that has never received a large buffer copies its input, which takes fewer calls.
            feed = self._direct.feed if self._direct and len(self._received) == WHOLE_BYTES else self._incoming.write
            with self._entered:
                feed(self._received[:count])
            self._starved = False
        if count == len(self._received) < BURST_BYTES:
            self._received = memoryview(bytearray(BURST_BYTES))
        return count

    def _decrypt(self, into: memoryview, flags: int) -> int:
        """Decrypt as much buffered data as fits in `into`, and return the number of bytes."""
        if self._starved or not into:
            return 0
        at = 0
        if self._direct:
            with self._entered:
                at = self._direct.read(into)
        else:
            # An event loop must not wait while another thread decrypts a large buffer, so its reads skip `_turn`.
            turn = _turn if len(into) > RECORD_BYTES and not flags & _DONT_WAIT else contextlib.nullcontext()
            with turn, self._entered, contextlib.suppress(ssl.SSLWantReadError):
                while at < len(into) and (count := cast(int, self.tls.read(len(into) - at, into[at:]))):
                    at += count
        self._starved = at < len(into)
        return at

    def recv(self, length: int, flags: int = 0) -> bytes:
        data = bytearray(length)
        return bytes(data[: self.recv_into(data, 0, flags)])

    def pending(self) -> int:
        """Return a positive number if bytes are buffered here and can be read without waiting for the socket."""
        return 0 if self._starved else (self._direct or self.tls).pending() or self._incoming.pending

    # --- Sending

    def send(self, data: Buffer, flags: int = 0) -> int:
        return self.sendmsg([data], (), flags)

    def sendall(self, data: Buffer) -> None:
        """Send all the data. The socket must be in blocking mode."""
        if self.send(data) < len(data):
            raise TimeoutError

    def sendmsg(self, buffers: Iterable[Buffer], _ancillary: Sequence[Any] = (), flags: int = 0) -> int:
        """Send the buffers, and return the number of plaintext bytes sent.

        After a partial send, the next call must start with the remaining bytes, because some of them are already
        encrypted.
        """
        sent = 0
        try:
            sent = self._flush(flags)
            for pieces in _batches(buffers, sent):
                with self._entered:
                    for piece in pieces:
                        (self._direct or self.tls).write(piece)
                        self._unsent_stands_for += len(piece)
                    self._unsent = memoryview(self._outgoing.read())
                sent += self._flush(flags)
        except BlockingIOError:
            if not sent:
                raise
        return sent

    def _flush(self, flags: int) -> int:
        """Send all pending ciphertext, and return the number of plaintext bytes that can now be reported as sent."""
        while self._unsent:
            self._unsent = self._unsent[self._connection.send(self._unsent, flags) :]
        self._unsent = memoryview(b"")  # Even an empty slice would keep the ciphertext in memory.
        sent, self._unsent_stands_for = self._unsent_stands_for, 0
        return sent

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        # The kernel applies SO_RCVLOWAT to the ciphertext, of which OpenSSL may already hold almost one record.
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
            value = max(1, cast(int, value) - RECORD_BYTES)
        self._connection.setsockopt(level, option, value)

    # --- Handshake steps

    def handshake(self) -> bool:
        """Advance the handshake with the bytes received so far, and return whether it is complete.

        Raise `ssl.SSLError` if it fails.
        """
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def take_handshake_bytes(self) -> bytes:
        """Return the handshake bytes that must be sent to the peer."""
        return self._outgoing.read()

    def feed_handshake_bytes(self, data: bytes) -> None:
        """Pass handshake bytes from the peer to OpenSSL. Empty `data` means that the peer closed the connection."""
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def give_up(self) -> None:
        """Send any pending TLS alert to the peer, and close the connection."""
        with contextlib.suppress(OSError):
            self._connection.send(self.take_handshake_bytes(), socket.MSG_DONTWAIT)
        self._connection.close()


def _batches(buffers: Iterable[Buffer], skipped: int) -> Iterator[Sequence[bytes | memoryview]]:
    """Skip the first `skipped` bytes of the buffers, and yield the rest as the pieces to encrypt for each send."""
    pieces: list[memoryview] = []
    size = 0
    for buffer in buffers:
        view = memoryview(buffer).cast("B")
        for at in range(skipped, len(view), WHOLE_BYTES):
            pieces.append(view[at : at + WHOLE_BYTES])
            size += len(pieces[-1])
            if size >= WHOLE_BYTES:
                yield pieces
                pieces, size = [], 0
        skipped = max(0, skipped - len(view))
    if pieces:
        yield pieces if size > RECORD_BYTES else [b"".join(pieces)]


# --- Complete handshakes


async def secure(connection: socket.socket, context: ssl.SSLContext, host: str | None = None) -> socket.socket:
    """Perform the handshake on the event loop, and return the TLS connection.

    A client passes the `host` that it dialed. If the handshake fails, close the connection and raise `OSError`.
    """
    loop = asyncio.get_running_loop()
    secured = TlsSocket(connection, context, host)
    try:
        while not secured.handshake():
            await loop.sock_sendall(connection, secured.take_handshake_bytes())
            secured.feed_handshake_bytes(await loop.sock_recv(connection, RECORD_BYTES))
        await loop.sock_sendall(connection, secured.take_handshake_bytes())
        return cast(socket.socket, secured)
    except BaseException:
        secured.give_up()
        raise


def secure_blocking(connection: socket.socket, context: ssl.SSLContext, host: str) -> socket.socket:
    """Perform a client's handshake as `secure` does, but block. The socket's own timeout applies."""
    secured = TlsSocket(connection, context, host)
    try:
        while not secured.handshake():
            connection.sendall(secured.take_handshake_bytes())
            secured.feed_handshake_bytes(connection.recv(RECORD_BYTES))
        connection.sendall(secured.take_handshake_bytes())
        return cast(socket.socket, secured)
    except BaseException:
        secured.give_up()
        raise


def certificate_of(connection: socket.socket) -> bytes:
    """Return the peer's certificate in PEM format."""
    return ssl.DER_cert_to_PEM_cert(cast(TlsSocket, connection).tls.getpeercert(True) or b"").encode()
