"""Extends `GroupStep` for models with embedding tables."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from paramserver.wire.frames import BlockFrame, BlockStatus, PushFrame, PushKind
from paramserver.worker.push.group_step import GroupStep


class RowStep(GroupStep):
    """Sends a Raft group's dense blocks, followed by the gradients of the table rows that the group stores.

    The rows count as the group's last block. They are sent in one or more frames after the step is submitted.
    """

    def __init__(self, number: int, **fields: Any) -> None:
        super().__init__(**fields)
        self._number = number
        self._block = self._layout.blocks + number
        self._unacknowledged.add(self._block)
        self._frames_sent = 0

    def rewind(self) -> None:
        super().rewind()
        self._frames_sent = 0

    def next_release(self) -> PushFrame | None:
        frame = super().next_release()
        return None if frame is None else replace(frame, block=self._block)

    def next_frame(self) -> PushFrame | None:
        frame, rows = super().next_frame(), self._control.rows
        waits = self._cursor < len(self._blocks)
        if frame is not None or waits or rows is None or self._block not in self._unacknowledged:
            return frame
        payloads = rows[self._number] if rows and self.kind is not PushKind.SKIP else ()
        if self._frames_sent >= max(1, len(payloads)):
            return None
        self._frames_sent += 1
        frame = PushFrame(block=self._block, step=self.step, plan=self._control.plan)
        if payloads:
            frame.payload, frame.crc = payloads[self._frames_sent - 1]
            frame.more = self._frames_sent < len(payloads)
        else:
            frame.kind = PushKind.SKIP if self.kind is PushKind.SKIP else PushKind.EMPTY
        return frame

    def handle_answer(self, frame: BlockFrame) -> bool:
        if frame.block != self._block:
            return super().handle_answer(frame)
        if frame.step != self.step or frame.status in (BlockStatus.STREAM_OPEN, BlockStatus.RELEASED):
            return False
        if frame.status is BlockStatus.SUMMED:
            self._control.summed(frame)
            return False
        self._check_version(frame)
        if self._block not in self._unacknowledged:
            return False
        self._unacknowledged.discard(self._block)
        self.duplicates += frame.status is BlockStatus.DUPLICATE
        self._control.applied(frame)
        return True
