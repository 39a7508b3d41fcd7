"""Reads the runs of a push stream from a data connection (lane), and cuts them to the pace of the link.

A worker sends all blocks that are ready in one frame. On a low-bandwidth link, the first of them should be summed and
replicated while the others are still arriving. The receiver therefore passes on what it has after RUN_S, as a run of
its own. It also cuts a frame that would take too much memory while it waits for the leader.

The receiver is a generator, so an event loop and a thread can both drive it (`pool.py`).
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Generator, Iterator
from dataclasses import replace
from enum import Enum
from typing import TypeAlias

import numpy as np

from paramserver.net import lanes
from paramserver.numerics.types import FLOAT
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.wire.runs import RUN_BLOCKS_MAX, RUN_BYTES_MAX, Run, parse_run

RUN_S = 0.008
WAITING_BYTES = 64 << 20
"""The size of one run from each rank of a model together, unless their single blocks are larger."""
READ_AHEAD_BYTES = 16 << 10
"""A frame up to this size takes one system call."""


class Pause(Enum):
    """Why the receiver has no run yet. The caller resumes it when the socket is readable."""

    BETWEEN_FRAMES = 1
    WITHIN_FRAME = 2


Received: TypeAlias = tuple[Run, int]
"""A run, and the size of its payloads."""


class RunReceiver:
    """The receiving end of one lane. Without `info`, which describes the stream's shard, it cuts no frames."""

    def __init__(self, lane: lanes.Lane, info: ShardInfo | None = None) -> None:
        self._socket = lane.connection
        self._buffered_by_tls = getattr(self._socket, "pending", int)
        self._unread = memoryview(b"")
        self._info = None if info is None or _is_one_entry(info) else info
        self._bytes_max = math.inf if info is None else WAITING_BYTES // info.create.spec.ranks

    def runs(self) -> Iterator[Received | Pause]:
        """Yield runs until the client closes the lane. Raises `OSError`, or `Refusal` for an invalid header."""
        while True:
            if not self._unread and not self._buffered_by_tls():
                yield Pause.BETWEEN_FRAMES
            try:
                while (head := self._take_head()) is None:
                    if not self._read_ahead():
                        return
            except BlockingIOError:
                if self._unread:
                    yield Pause.WITHIN_FRAME
            else:
                yield from self._pieces(*parse_run(*head))

    def _take_head(self) -> tuple[bytes, int] | None:
        """Return the next frame's header and the size of its payload, or None if more bytes are needed."""
        if len(unread := self._unread) < lanes.PREFIX_BYTES:
            return None
        header_bytes, payload_bytes = lanes.sizes_in(unread)
        if len(unread) < (end := lanes.PREFIX_BYTES + header_bytes):
            return None
        self._unread = unread[end:]
        return bytes(unread[lanes.PREFIX_BYTES : end]), payload_bytes

    def _read_ahead(self) -> bool:
        """Receive the bytes that have arrived. Return False at the end of the stream."""
        buffer = np.empty(READ_AHEAD_BYTES, np.uint8).data
        if count := self._socket.recv_into(buffer):
            self._unread = memoryview(b"".join((self._unread, buffer[:count]))) if self._unread else buffer[:count]
        elif self._unread:
            raise lanes.LaneBroken(lanes.CUT_SHORT)
        return bool(count)

    def _pieces(self, run: Run, sizes: list[int]) -> Generator[Received | Pause]:
        """Receive the payloads of a frame, and yield it as one or more runs."""
        info = None if run.position else self._info
        first = None if info is None or len(sizes) == 1 else info.index_of(run.block)
        blocks, start, received, due_s = run.blocks, 0, 0, time.monotonic() + RUN_S
        for at, size in enumerate(sizes):
            is_due = at > start and (received + size > self._bytes_max or time.monotonic() >= due_s)
            if is_due and info is not None and first is not None and first + at < info.size:
                piece = replace(run, blocks=blocks[: at - start])
                run.block, run.base_version = info.block_at(first + at), None
                run.blocks = blocks = blocks[at - start :]
                yield piece, received
                del piece  # Its payloads must not stay in memory while the rest of the frame waits.
                start, received, due_s = at, 0, time.monotonic() + RUN_S
            if size:
                blocks[at - start].payload = yield from self._payload(size)
                received += size
        yield run, received

    def _payload(self, size: int) -> Generator[Pause, None, memoryview]:
        """Receive one block into an aligned buffer of its own."""
        payload = np.empty(size, np.uint8).data
        if filled := min(size, len(self._unread)):
            payload[:filled], self._unread = self._unread[:filled], self._unread[filled:]
        while filled < size:
            try:
                count = self._socket.recv_into(payload[filled:], 0, socket.MSG_WAITALL)
            except BlockingIOError:
                yield Pause.WITHIN_FRAME
                continue
            if not count:
                raise lanes.LaneBroken(lanes.CUT_SHORT)
            filled += count
        return payload.toreadonly()


def _is_one_entry(info: ShardInfo) -> bool:
    """Return whether a push to this shard can be one run that is also one log entry (Y7 one-entry-per-push)."""
    fits = info.size <= RUN_BLOCKS_MAX and FLOAT.itemsize * info.starts[-1] <= RUN_BYTES_MAX
    return fits and info.create.spec.mode.asynchronous
