"""Collects the times of one group during the step that ends a period of `meter.py`."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.errors import ProtocolError
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import Reply


class ShardTimes:
    """The times of one group.

    Attributes:
        steps: The number of steps that `waiting_s` and `committing_s` cover, or 0 if the leader has not reported them.
        reading_s: How long this step has spent reading the payloads of replies.
        replied_s: When the last reply was read.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.steps = self.waiting_s = self.committing_s = self.reading_s = 0.0
        self.replied_s = now_s()
        self._header_s: float | None = None

    def begin_reply(self) -> None:
        self._header_s = self._now_s()

    def end_reply(self, reply: Reply) -> None:
        self.replied_s = self._now_s()
        if self._header_s is not None:
            self.reading_s += self.replied_s - self._header_s
            self._header_s = None
        if reply.status is BlockStatus.TIMES:
            if len(reply.scalars) < 3:
                raise ProtocolError(f"a server sent TIMES with {len(reply.scalars)} numbers", "expected 3")
            self.steps, self.waiting_s, self.committing_s = reply.scalars[:3]
