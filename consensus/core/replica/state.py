"""The state that all parts of one replica share: its identity, term and vote, role and log.

Owns: the few mutable fields that every other file reads; each says which file may change it. Must not know: messages.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import GroupId, ReplicaId, Role
from paramserver.consensus.core.replica.config import RaftConfig
from paramserver.consensus.core.replica.log import Log
from paramserver.consensus.core.replica.membership import Membership


class ReplicaState:
    __slots__ = (
        "config",
        "disk_stalled",
        "distrusted",
        "dropped",
        "forgetful",
        "group",
        "incarnation",
        "leader",
        "log",
        "me",
        "membership",
        "removed",
        "role",
        "storage_stalled",
        "term",
        "vote",
    )

    def __init__(
        self,
        *,
        group: GroupId,
        me: ReplicaId,
        incarnation: int,
        config: RaftConfig,
        membership: Membership,
        log: Log,
        term: int,
        vote: ReplicaId,
        forgetful: bool = False,
    ) -> None:
        self.group = group
        self.me = me
        self.incarnation = incarnation
        self.config = config
        self.membership = membership
        self.log = log
        self.term = term
        """Never falls. Changed by the election only, as are vote, role and leader."""
        self.vote = vote
        """The replica that got this one's vote in `term`; 0: none yet. Set at most once in a term."""
        self.role = Role.FOLLOWER
        self.leader: ReplicaId = 0
        """The leader of `term`; 0 when this replica has not heard from one."""
        self.forgetful = forgetful
        """It may have lost entries it acknowledged, and counts for nothing. Ended by rejoin.py only."""
        self.removed = False
        """It is not a member any more, and does nothing. Changed by core.py only."""
        self.disk_stalled = False
        """The host reported that its disk makes no progress (bug: stalled_leader_stays). Changed by core.py only."""
        self.distrusted = False
        """The host reported that the state machine's state is wrong. Changed by core.py only."""
        self.storage_stalled = False
        """One of the two holds, so this replica should not lead."""
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""

    def drop(self, reason: str) -> None:
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
