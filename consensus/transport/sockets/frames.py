"""Cuts frames out of the bytes of a control connection, which come in pieces of any length.

Invariants: a frame's length is judged before more of it is kept; payloads are views into what was received, which
nobody changes. Must not know: sockets, what messages mean.
"""

from __future__ import annotations

from collections.abc import Iterator

from paramserver.consensus.transport.sockets import wire


class Frames:
    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._missing = wire.PREFIX_BYTES
        """Bytes without which no frame is whole."""
        self._prefix: wire.Prefix | None = None
        """That of the frame which `_pieces` begin."""

    def cut(self, data: bytes) -> Iterator[tuple[bytes, memoryview]]:
        """Header and payload of each frame that is whole now. Raises `BadFrame`."""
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
