"""Defines where a copy of a share is stored in a launcher's file, and sends it to another rank (J13 local-copies).

A copy consists of a header, the share, and a record with the manifest. The header is cleared first and written last,
so a *place* is complete or empty. Each file has one place for its own rank's share, and one for a *mirror*, which is
the share of a rank on the previous machine. The file is sparse, so a mirror needs no memory until it arrives.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import struct
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup

START, MIRROR_START = mmap.ALLOCATIONGRANULARITY, 1 << 40
_HEADER = struct.Struct("<QQ?")
"""The size of the share, the size of the record, and whether a restart from this copy has not completed a step yet."""
_PIECE_BYTES = 4 << 20


class Place(NamedTuple):
    descriptor: int
    header: int = 0
    start: int = START

    def mirror(self) -> Place:
        return Place(self.descriptor, START // 2, MIRROR_START)

    def read_header(self) -> tuple[Any, ...]:
        return _HEADER.unpack(os.pread(self.descriptor, _HEADER.size, self.header).ljust(_HEADER.size, b"\0"))

    def write_header(self, size: int = 0, length: int = 0) -> None:
        os.pwrite(self.descriptor, _HEADER.pack(size, length, False), self.header)

    def mark(self, *, on_trial: bool) -> None:
        os.pwrite(self.descriptor, bytes([on_trial]), self.header + _HEADER.size - 1)

    def record(self) -> dict[str, Any] | None:
        """Return the record of a complete copy. Its `key` is the same on all ranks, and grows with the step."""
        size, length, on_trial = self.read_header()
        with contextlib.suppress(ValueError):
            record = json.loads(os.pread(self.descriptor, length, self.start + size))
            key = record["manifest"]["step"], record["job"], record.get("number", 0)
            return record | {"size": size, "key": key, "on_trial": on_trial}
        return None


class Transfer(NamedTuple):
    """Sends the copy in `source` to rank `receiver`, while `target` receives a copy from rank `sender`.

    Those ranks must make the matching calls. `target` stays empty if the other copy is incomplete, or memory runs out.
    """

    group: TorchGroup
    source: Place | None
    receiver: int
    target: Place | None
    sender: int

    def shares(self, size: int, stops: Callable[[], bool] = bool) -> int | None:
        """Send a share of `size` bytes, until `stops` returns True. Return the size of the received share."""
        if self.target:
            self.target.write_header()
        return self._stream(0, size, stops)

    def records(self, received: int | None) -> None:
        """Complete the transfer. `received` is the result of `shares`."""
        length = self._stream(*self.source.read_header()[:2] if self.source else (0, 0))
        if self.target and length and received is not None:
            self.target.write_header(received, length)

    def _stream(self, first: int, count: int, stops: Callable[[], bool] = bool) -> int | None:
        """Send `count` bytes from offset `first`. Return how many arrived, or None if some are missing."""
        group, source, receiver, target, sender = self
        sent, received = torch.tensor([[first, count], [0, 0]], device="cpu")
        group.swap(sent[: 2 * bool(source)], receiver, received[: 2 * bool(target)], sender)
        (offset, expected), written, at = received.tolist(), 0, 0
        # The first byte of a piece is 1 if the sender stops after it.
        outgoing, incoming = torch.zeros(2, 1 + _PIECE_BYTES, dtype=torch.uint8, device="cpu")
        while (sends := at < count and not outgoing[0]) | (receives := at < expected and not incoming[0]):
            piece, room = outgoing[: sends * (1 + count - at)], incoming[: receives * (1 + expected - at)]
            if source and sends:
                piece[0] = stops()
                os.preadv(source.descriptor, [piece[1:].numpy().data], source.start + first + at)
            group.swap(piece, receiver, room, sender)
            if target:
                with contextlib.suppress(OSError):  # The sender still needs a receiver for the rest.
                    written += os.pwrite(target.descriptor, room[1:].numpy().data, target.start + offset + at)
            at += _PIECE_BYTES
        return written if written == expected else None
