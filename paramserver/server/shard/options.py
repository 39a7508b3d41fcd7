"""Defines the resource limits of a data group's leader."""

from __future__ import annotations

from dataclasses import fields

from paramserver.common.errors import Problem
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server import defaults

_LOOP_STEP_BYTES = 8 << 20
_LOOP_BYTES_MIN = 256 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderOptions:
    """The leader's limits. Each field describes what happens when its limit is reached."""

    window_blocks: int = defaults.WINDOW_BLOCKS
    """A run must begin within this many blocks of a model's lowest open sum (S5 one-block-order). The stream of a rank
    that is further ahead waits. Open sums therefore use at most window_blocks x block_bytes, and one run, per rank.
    """
    window_bytes: int = defaults.WINDOW_BYTES
    """The memory for contributions in open sums, across all groups and models of the node. At this limit, only the run
    with a model's lowest open block is accepted, because the model's other blocks wait for it. All other runs wait.
    """
    loop_bytes_max: int = 1 << 20
    """The largest run that the event loop receives and sums itself. Threads handle larger runs."""
    streams_max: int = 256
    """The number of push streams in the group, including unopened ones. Further streams are rejected with BUSY."""
    initial_blocks_in_flight: int = 8
    """The number of blocks per stream of initial values that are accepted but not yet stored. Further blocks wait."""
    waiters_max: int = 4096
    """The number of pulls in this group that may wait for a version. Further pulls are rejected with BUSY."""
    note_bytes_max: int = 4096
    """The bytes of digests that one response to the leader carries. The other digests wait for the next response."""
    digests_backlog: int = 4096
    """The number of digests that may wait to be sent or compared. At this limit the oldest is dropped and counted."""
    scrub_period_ms: int = 300_000
    """The period in which each idle block is verified in memory and compared between replicas."""
    retry_after_ms: int = 100
    """The retry delay that a BUSY error suggests."""

    def loop_bytes(self, ranks: int) -> int:
        """Return `loop_bytes_max` for a model. It shrinks with the ranks, because all their runs may arrive at once."""
        return min(self.loop_bytes_max, max(_LOOP_BYTES_MIN, _LOOP_STEP_BYTES // ranks))

    def validate(self) -> list[Problem]:
        return [
            Problem(field.name, "a number >= 1", str(getattr(self, field.name)))
            for field in fields(self)
            if getattr(self, field.name) < 1
        ]
