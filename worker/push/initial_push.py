"""Feeds one group's initial values to its Initialize stream, one block per run.

The values may come from a file that is larger than memory. The event loop therefore reads a block only when few blocks
are unacknowledged, and the block is kept only until it is stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from paramserver.errors import ProtocolError
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import Reply, Run


class InitialPush:
    """Implements `conversation.Push`. The event loop calls `add` for each of `blocks`, in order."""

    step = 0
    is_one_entry = is_dropped = False

    def __init__(self, blocks: range) -> None:
        self._blocks, self.last_block = blocks, blocks[-1]
        self.unacknowledged = set(blocks)
        self._runs: dict[int, Run] = {}
        self._loop = asyncio.get_running_loop()
        self.stored: asyncio.Queue[int] = asyncio.Queue()
        """Receives the number of each block that is stored."""

    def add(self, run: Run) -> None:
        self._runs[run.block] = run

    def run_from(self, cursor: int, bytes_max: int) -> tuple[Run, Sequence[int], int] | None:
        while cursor < len(self._blocks) and self._blocks[cursor] not in self.unacknowledged:
            cursor += 1
        run = self._runs.get(self._blocks[cursor]) if cursor < len(self._blocks) else None
        return None if run is None else (run, (run.block,), cursor + 1)

    def handle(self, reply: Reply) -> None:
        if reply.block not in self._blocks:
            raise ProtocolError(f"a server responded for block {reply.block}, which is not in its group")
        if reply.status is not BlockStatus.STORED:
            raise ProtocolError(f"a server responded to initial values with {reply.status.name}")
        if self._runs.pop(reply.block, None) is not None:
            self.unacknowledged.discard(reply.block)
            self._loop.call_soon_threadsafe(self.stored.put_nowait, reply.block)

    def place_payloads(self, reply: Reply, sizes: Sequence[int]) -> None:
        """The replies have no payloads."""

    def store_position(self) -> None:
        """Initial values have no position."""

    def due_release(self, sent: Run | None) -> Run | None:
        return None
