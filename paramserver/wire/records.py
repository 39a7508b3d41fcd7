"""Small values of ranks that the servers keep with a model, and their limits. The servers never interpret them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from paramserver.v1 import paramserver_pb2 as pb

STATE_BYTES_MAX = 1 << 20
"""The size of one rank's tracked state for one step."""
GATHER_BYTES_MAX = 64 << 10
"""The size of one rank's value in a gather."""
KEY_BYTES_MAX = 256
RUN_KEY = "run"
"""The key of the records that identify a run. Checkpoints omit them, because a loaded model is continued on purpose."""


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
