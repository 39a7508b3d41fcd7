"""Define the report in which a node tells its peers its verdict, and how they perform as its followers.

`runtime/policies/judge.py` forms the verdict. The numbers of `State` and `Cause` are sent to peers, so they must
never change.
"""

from __future__ import annotations

from dataclasses import field
from enum import IntEnum

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Message, ReplicaId


class State(IntEnum):
    """What a node can currently do for its groups."""

    UNKNOWN = 0
    """Not every leader has measured the node since it started."""
    FIT = 1
    SLOWER = 2
    """The node sets the pace of training, and is within `slowdown_max`."""
    FOLLOWING = 3
    """The node keeps up as a follower, but is or recently was too slow to lead."""
    CATCHING_UP = 4
    """The node lacks much of the log, and its leaders wait for it."""
    STUCK = 5
    """The node lacks much of the log and stores nothing, so its leaders do not wait for it."""
    UNFIT = 6
    """The node has a lasting fault. It is treated like a dead node, except that it still votes and receives entries."""
    SILENT = 7
    """Nothing arrives from the node. Only its peers can reach this verdict."""
    EMPTY = 8
    """The node has no replicas."""


class Cause(IntEnum):
    """The reason why a node is slow or unfit, as far as the node has evidence for it."""

    UNKNOWN = 0
    FULL_DISK = 1
    STALLED_DISK = 2
    SLOW_DISK = 3
    SMALL_VOLUME = 4
    """The log waits for the snapshots that keep it within the volume."""
    CPU = 5
    PAUSES = 6


_CAUSES = {
    Cause.UNKNOWN: "it is {slower}, and the cause is unknown",
    Cause.FULL_DISK: "its disk is full",
    Cause.STALLED_DISK: "its disk has stalled",
    Cause.SLOW_DISK: "its disk is {slower}",
    Cause.SMALL_VOLUME: "it is {slower}, because its volume is too small",
    Cause.CPU: "it is {slower}, because its CPU is throttled or overloaded",
    Cause.PAUSES: "it is {slower}, because its process keeps pausing",
}


@dataclass(frozen=True, slots=True)
class Verdict:
    state: State = State.UNKNOWN
    cause: Cause = Cause.UNKNOWN
    slowdown: float = 0.0
    """How many times slower than its peers the node is, or 0 if that has not been measured."""
    too_slow: bool = field(default=False, compare=False)
    """Whether the node is too slow to lead, which a state such as `CATCHING_UP` would hide. It is not sent to peers."""

    @property
    def awaited(self) -> bool:
        """Whether leaders slow down while the node lags."""
        return self.state not in (State.STUCK, State.UNFIT, State.SILENT)

    @property
    def keeps_up(self) -> bool:
        """Whether the node could take part in commits at once if another node failed."""
        return self.state in (State.FIT, State.SLOWER, State.FOLLOWING)

    @property
    def gives_up_leadership(self) -> bool:
        return self.too_slow or self.state in (State.FOLLOWING, State.UNFIT)

    def describe(self) -> str:
        """Return the cause of a slower, following or unfit node as a clause, such as "its disk is full"."""
        slower = "far slower" if self.gives_up_leadership else "slower"
        return _CAUSES[self.cause].format(slower=f"{slower} than the others")


@dataclass(frozen=True, slots=True, kw_only=True)
class Performance:
    """A node's measurements of itself over the last seconds, with which its peers compare their own."""

    stored_bytes_per_s: float = 0.0
    capacity_bytes_per_s: float = 0.0
    """The rate at which the node stores entries while it has a backlog, or 0 if it has had none."""
    cpu_running: float = 0.0
    """The share of time in which the event loop ran. This is 0 if the system does not report it."""
    cpu_waiting: float = 0.0
    """The share of time in which the event loop was throttled or waited for a core."""
    paused: float = 0.0
    """The share of time in which the event loop missed its ticks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What one node has measured of a replica's node in the groups that it leads. Shares cover the last seconds."""

    complete: bool = True
    """Whether the leader knows the position of each of these replicas."""
    lag_bytes: int = 0
    """The committed data that the replicas lack."""
    lag_ms: int = 0
    """The age of the oldest committed entry that they lack."""
    needs_snapshot: bool = False
    stuck: bool = False
    """Whether they lag and have stored nothing for a while."""
    limiting: bool = False
    """Whether commands have recently waited for them."""
    paced: bool = False
    """Whether commands have recently waited for any follower of this leader."""
    admitted_bytes_per_s: float = 0.0
    stored_bytes_per_s: float = 0.0
    busy: float = 0.0
    """The share of time in which the replicas had entries to store."""
    others_busy: float = 0.0
    """The same share for a quorum of the other replicas, which received the same entries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FitnessReport(Message):
    """The report of one node to another. Its sender, receiver, term and group are 0."""

    sender: ReplicaId = 0
    to: ReplicaId = 0
    term: int = 0
    verdict: Verdict
    """The sender's verdict."""
    performance: Performance
    observation: Observation
    """What the sender has measured of the receiver."""
