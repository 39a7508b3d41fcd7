"""Errors raised by the consensus core.

`InvariantViolated` indicates a bug, and the process must exit. All other errors occur in normal operation.
"""

from __future__ import annotations


class ConsensusError(Exception):
    """The base class of all errors in this module."""


class NotLeader(ConsensusError):
    """This replica is not the leader. It is safe to retry at `leader`, which is 0 if the leader is unknown."""

    def __init__(self, leader: int, term: int) -> None:
        super().__init__(f"not the leader in term {term}; leader is {leader or 'unknown'}")
        self.leader = leader
        self.term = term


class Busy(ConsensusError):
    """The leader cannot accept a proposal now. Nothing was appended, so it is safe to retry later.

    Either the uncommitted entries have reached their size limit (`handing_over_to` is 0), or leadership is being
    transferred to replica `handing_over_to`.
    """

    def __init__(self, uncommitted_bytes: int, uncommitted_bytes_max: int, *, handing_over_to: int = 0) -> None:
        super().__init__(
            f"leadership is being transferred to replica {handing_over_to}"
            if handing_over_to
            else f"uncommitted log holds {uncommitted_bytes} bytes, the limit is {uncommitted_bytes_max}"
        )
        self.handing_over_to = handing_over_to
        self.uncommitted_bytes = uncommitted_bytes
        self.uncommitted_bytes_max = uncommitted_bytes_max


class MembershipRefused(ConsensusError):
    """The membership change was rejected. If `later` is true, the same change may succeed later."""

    def __init__(self, reason: str, *, later: bool) -> None:
        super().__init__(reason)
        self.later = later


class TransferRefused(ConsensusError):
    """The leadership transfer was rejected, and nothing changed."""


class InvariantViolated(ConsensusError):
    """An internal invariant does not hold. Continuing would risk data, so the process exits."""
