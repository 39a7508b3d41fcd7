"""The state that all parts of one replica share: its identity, term, vote, role and log.

The comments on the mutable fields name the module that may change them.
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
        """The current term, which never decreases. Only the election changes the term, vote, role and leader."""
        self.vote = vote
        """The replica that this replica voted for in `term`, or 0. It is set at most once per term."""
        self.role = Role.FOLLOWER
        self.leader: ReplicaId = 0
        """The leader of `term`; 0 when this replica has not heard from one."""
        self.forgetful = forgetful
        """The replica may have lost acknowledged entries and does not count towards quorums. Only rejoin.py clears
        this.
        """
        self.removed = False
        """The replica is no longer a member and has stopped. Only core.py changes this."""
        self.disk_stalled = False
        """The host reported that its disk makes no progress (bug: stalled_leader_stays). Changed by core.py only."""
        self.distrusted = False
        """The host reported that the state machine's state is wrong. Changed by core.py only."""
        self.storage_stalled = False
        """True if `disk_stalled` or `distrusted` is set, so this replica should not lead."""
        self.dropped: dict[str, int] = {}
        """Messages dropped, by reason."""

    def drop(self, reason: str) -> None:
        self.dropped[reason] = self.dropped.get(reason, 0) + 1
