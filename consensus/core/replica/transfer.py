"""Transfer leadership on request, or when the leader's disk stalls (dissertation section 3.10).

The target of a transfer is called the transferee. Invariants:

* The leader sends `CampaignNow` only when the transferee durably holds the entire log. The transferee checks this
  again, and also checks that it is a voter (bug: transferee_obeys_at_once).
* During a transfer, the leader accepts no proposals and confirms no reads (bug: read_before_own_commit).
* After one election timeout, the leader abandons the transfer and continues to lead.
* A leader with a stalled disk gives up leadership unless the group needs it (bug: stalled_leader_stays).

A transfer is always safe, because the transferee must win an ordinary election. A late or duplicate `CampaignNow` costs
at most one election.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from paramserver.consensus.core.errors import Busy, NotLeader, TransferRefused
from paramserver.consensus.core.interface import CampaignNow, ReplicaId, Role
from paramserver.consensus.core.quorum import has_quorum
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.replication import Replication
from paramserver.consensus.core.replica.state import ReplicaState


def may_take_over(state: ReplicaState, order: CampaignNow, *, durable_match: int) -> bool:
    """Return whether this replica is a voter, has a working disk, and has flushed the leader's last entry.

    The entry must be flushed. Otherwise the replica could win votes because it holds the entry, and then lose the entry
    in a crash.
    """
    return state.membership.votes() and not state.storage_stalled and durable_match >= order.last_index


class Transfer:
    """The state of a leadership transfer. It is used only while the replica leads."""

    __slots__ = (
        "_attempts",
        "_commit",
        "_disconnected",
        "_durability",
        "_elapsed_ms",
        "_repeat_ms",
        "_replication",
        "_state",
        "_tried",
        "transferee",
    )

    def __init__(
        self,
        state: ReplicaState,
        durability: Durability,
        commit: Commit,
        replication: Replication,
        disconnected: Callable[[ReplicaId], bool],
    ) -> None:
        """`disconnected` returns whether the host reported the control connection to a replica as closed."""
        self._state = state
        self._durability = durability
        self._commit = commit
        self._replication = replication
        self._disconnected = disconnected
        self.transferee: ReplicaId = 0
        """The replica to which leadership is being transferred, or 0."""
        self.stop()

    def stop(self) -> None:
        """Reset the state when leadership begins or ends."""
        self._tried = False
        """True if this leader has already tried to transfer leadership during the current disk stall."""
        self._attempts: Counter[ReplicaId] = Counter()
        """The number of times that `to_best` chose each voter.

        A voter that cannot lead ignores `CampaignNow` without responding, so `to_best` uses these counts to try a
        different voter next.
        """
        self._end()

    def _end(self) -> None:
        self.transferee = 0
        self._elapsed_ms = 0
        self._repeat_ms = 0
        """The time until `CampaignNow` is next sent. It is repeated because it may be lost."""

    # --- beginning --------------------------------------------------------------------------------------------------

    def begin(self, to: ReplicaId) -> None:
        """Start a transfer, unless the same one is in progress. Raises `NotLeader` or `TransferRefused`."""
        state = self._state
        if state.role is not Role.LEADER:
            raise NotLeader(state.leader, state.term)
        if to and to == self.transferee:
            return
        problem = self.problem_of(to)
        if problem:
            raise TransferRefused(problem)
        self._start(to)

    def _start(self, to: ReplicaId) -> None:
        self.transferee = to
        self._elapsed_ms = 0
        self._repeat_ms = 0

    def problem_of(self, to: ReplicaId) -> str:
        """Return the reason why leadership cannot be transferred to that replica, or an empty string."""
        state, configuration = self._state, self._state.membership.configuration
        if state.role is not Role.LEADER:
            return f"replica {state.me} is not the leader"
        if self.transferee:
            return f"leadership is already being transferred to replica {self.transferee}"
        if to == state.me:
            return f"replica {to} is already the leader"
        if to not in state.membership.members:
            return f"replica {to} is not a member of the group"
        if to not in configuration.voters:
            leaves = to in configuration.outgoing
            return f"replica {to} {'is about to leave the group' if leaves else 'is a learner: it has no vote'}"
        progress = self._replication.progress.get(to)
        if progress is not None and progress.forgetful:
            return f"replica {to} may have lost acknowledged entries, and cannot vote until it has resynchronized"
        if self._disconnected(to):
            return f"replica {to} is not connected"
        if not self._replication.reachable(to):
            return f"replica {to} has not answered for an election timeout"
        return ""

    # --- under way --------------------------------------------------------------------------------------------------

    def refuse_proposals(self) -> None:
        """Raise `Busy` during a transfer.

        New entries would keep the transferee from catching up, and entries appended after its election would be lost.
        """
        if self.transferee:
            raise Busy(
                self._replication.uncommitted_bytes,
                self._state.config.uncommitted_bytes_max,
                handing_over_to=self.transferee,
            )

    def blocks_reads(self) -> bool:
        """Return whether reads must be rejected because the transferee may already lead (bug:
        read_before_own_commit)."""
        return self.transferee != 0

    def tick(self, elapsed_ms: int) -> None:
        if not self.transferee:
            return
        self._elapsed_ms += elapsed_ms
        self._repeat_ms -= elapsed_ms
        if self._elapsed_ms >= self._state.config.election_timeout_ms or self._hopeless():
            self._end()

    def _hopeless(self) -> bool:
        """Return whether the transferee has disconnected or is no longer a voter."""
        to = self.transferee
        return to not in self._state.membership.configuration.voters or self._disconnected(to)

    def send_due(self) -> None:
        """During a transfer, send `CampaignNow` as soon as the transferee can act on it."""
        if self._repeat_ms > 0 or not self._caught_up():
            return
        state = self._state
        self._repeat_ms = state.config.heartbeat_ms
        self._durability.send(
            CampaignNow(
                sender=state.me,
                to=self.transferee,
                term=state.term,
                incarnation=state.incarnation,
                last_index=state.log.last_index,
            )
        )

    def _caught_up(self) -> bool:
        """Return whether the transferee has flushed the last entry.

        For up to half an election timeout, the leader also waits for its own state machine to apply that entry, so that
        the leader can return results to its clients. A leader with a stalled disk skips this wait.
        """
        last = self._state.log.last_index
        progress = self._replication.progress.get(self.transferee)
        if progress is None or progress.match_index < last:
            return False
        patient = self._elapsed_ms < self._state.config.election_timeout_ms // 2 and not self._state.storage_stalled
        return self._commit.applied >= last or not patient

    # --- the disk ---------------------------------------------------------------------------------------------------

    def leave(self) -> bool:
        """Try to transfer leadership because the disk stalled. Return False if the leader should step down instead.

        The leader steps down if no voter can take over or a transfer has already been tried. There are two exceptions:

        * The other voters are too few to form a quorum. The leader stays, because any successor would also need this
          replica's disk in order to commit.
        * The other voters could form a quorum, but too many of them are down. The leader keeps retrying the transfer.

        In the second case, stepping down could leave the group without a leader. This replica cannot campaign with a
        stalled disk, and the remaining voters cannot win if this replica's log is longer than theirs.
        """
        state = self._state
        others = [voter for voter in state.membership.voters if voter != state.me]
        if not has_quorum(state.membership.configuration, others):
            return True
        if self._tried and not self._needed():
            return False
        self._tried = True
        return self.to_best() or self._needed()

    def _needed(self) -> bool:
        """Return whether the reachable voters form a quorum only together with this leader."""
        state, progress = self._state, self._replication.progress
        there = {
            voter
            for voter in state.membership.voters
            if self._replication.reachable(voter) and not self._disconnected(voter) and not progress[voter].forgetful
        }
        configuration = state.membership.configuration
        return not has_quorum(configuration, there) and has_quorum(configuration, there | {state.me})

    def disk_recovered(self) -> None:
        """Allow a new transfer at the next disk stall."""
        self._tried = False
        self._attempts.clear()

    def to_best(self) -> bool:
        """Start a transfer to the voter with the longest matching log. Return False if no voter can take over.

        The preferred voter wins a tie, and repeated calls try the voters in turn.
        """
        if self.transferee:
            return True
        state, progress = self._state, self._replication.progress
        voters = state.membership.configuration.voters
        fit = [voter for voter in voters if voter != state.me and not self.problem_of(voter)]
        if fit:
            self._start(max(fit, key=lambda voter: (-self._attempts[voter], progress[voter].match_index)))
            self._attempts[self.transferee] += 1
        return bool(fit)
