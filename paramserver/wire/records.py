"""Small per-rank values that the servers store with a model but never interpret, and their size limits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from paramserver.v1 import paramserver_pb2 as pb

STATE_BYTES_MAX = 1 << 20
"""The maximum size of a record that is stored in one piece."""
PARTS_MAX = 16
LARGE_STATE_BYTES_MAX = PARTS_MAX * STATE_BYTES_MAX
"""The maximum size of a record that is stored in parts (`record_parts.py`), as `Model.track` may do."""
GATHER_BYTES_MAX = 64 << 10
"""The maximum size of one rank's value in a `gather()` call."""
POSITION_BYTES_MAX = 128 << 10
"""The maximum size of the position that a push carries."""
KEY_BYTES_MAX = 256
POSITION_KEY = "position"
"""The key of the records that hold a rank's position in its stream."""
TRACKED_KEY = "tracked"
"""The key of the state from `track()`. When a model with N ranks gets another number, the key becomes `tracked/N`."""
LOOP_KEY = "loop"
"""The key of the records that tell whether a rank has left its training loop."""
RUN_KEY = "run"
"""The key of the records that identify a training run."""
UNSAVED_KEYS = (LOOP_KEY, RUN_KEY)
"""A user who loads a checkpoint intends to continue it in another run, so checkpoints omit these records."""


@dataclass(frozen=True, slots=True)
class Record:
    """The state that a rank had when it began `step`."""

    key: str
    rank: int
    step: int
    value: bytes

    def to_proto(self) -> pb.RankRecord:
        return pb.RankRecord(key=self.key, rank=self.rank, step=self.step, value=self.value)

    @classmethod
    def from_proto(cls, message: pb.RankRecord) -> Self:
        return cls(message.key, message.rank, message.step, message.value)
