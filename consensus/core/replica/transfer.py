"""Transfer of leadership: because the host asks for it, or because this leader's disk has stalled.

Owns: the transferee of a leader, how long it has had, and what a stalled disk does to a leader (bug:
stalled_leader_stays). Invariants: the transferee is told to campaign only when it holds the whole log durably, and
campaigns only if it knows that itself and is a voter (bug: transferee_obeys_at_once); during a transfer the leader
takes no proposals and confirms no reads (bug: read_before_own_commit); after one election timeout it gives up and leads
as before. Source: dissertation section 3.10. Must not know: how votes are counted.

A transfer endangers nothing, because the transferee must win an ordinary election. `CampaignNow` may arrive late,
twice, or after the transfer was given up: that costs one election.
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
    """Whether this transferee is a voter, its disk works, and it has flushed the leader's last entry. An entry that it
    holds in memory only could still be lost, although others would vote for it because of that entry."""
    return state.membership.votes() and not state.storage_stalled and durable_match >= order.last_index


class Transfer:
    """Of one replica; it matters while that leads."""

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
        """`disconnected`: the control connection to that replica is closed, as far as the host knows."""
        self._state = state
        self._durability = durability
        self._commit = commit
        self._replication = replication
        self._disconnected = disconnected
        self.transferee: ReplicaId = 0
        """The replica that leadership is being handed to; 0: none."""
        self.stop()

    def stop(self) -> None:
        """Leadership begins or ends."""
        self._tried = False
        """A transfer was tried because the disk stalled."""
        self._attempts: Counter[ReplicaId] = Counter()
        """How often `to_best` chose each voter. A voter that is unfit to lead ignores the order without saying so."""
        self._end()

    def _end(self) -> None:
        self.transferee = 0
        self._elapsed_ms = 0
        self._repeat_ms = 0
        """Time until `CampaignNow` is sent, or sent again, because it may have been lost."""

    # --- beginning --------------------------------------------------------------------------------------------------

    def begin(self, to: ReplicaId) -> None:
        """Raises `NotLeader` or `TransferRefused`. Asking again for the transfer that is under way changes nothing."""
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
        """Why leadership can't go there; empty when it can."""
        state, configuration = self._state, self._state.membership.configuration
        if state.role is not Role.LEADER:
            return f"replica {state.me} does not lead"
        if self.transferee:
            return f"leadership is already being handed to replica {self.transferee}"
        if to == state.me:
            return f"replica {to} leads already"
        if to not in state.membership.members:
            return f"replica {to} is no member of the group"
        if to not in configuration.voters:
            leaves = to in configuration.outgoing
            return f"replica {to} {'is about to leave the group' if leaves else 'is a learner: it has no vote'}"
        progress = self._replication.progress.get(to)
        if progress is not None and progress.forgetful:
            return f"replica {to} may have forgotten what it acknowledged, and does not vote until it is filled again"
        if self._disconnected(to):
            return f"replica {to} is not connected"
        if not self._replication.reachable(to):
            return f"replica {to} has not answered for an election timeout"
        return ""

    # --- under way --------------------------------------------------------------------------------------------------

    def refuse_proposals(self) -> None:
        """Raises `Busy` while leadership is being handed over: the transferee would never catch up, and what is
        appended after its election is lost."""
        if self.transferee:
            raise Busy(
                self._replication.uncommitted_bytes,
                self._state.config.uncommitted_bytes_max,
                handing_over_to=self.transferee,
            )

    def blocks_reads(self) -> bool:
        """Whether reads can't be confirmed here now, because the transferee may lead already (bug:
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
        """The transferee died, or is no voter any more."""
        to = self.transferee
        return to not in self._state.membership.configuration.voters or self._disconnected(to)

    def send_due(self) -> None:
        """Send `CampaignNow` as soon as the transferee can act on it."""
        if not self.transferee or self._repeat_ms > 0 or not self._caught_up():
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
        """Whether the transferee has flushed the last entry. For half an election timeout the leader also waits until
        it has applied that entry itself, so that clients get their results from it. It skips this when its disk has
        stalled."""
        last = self._state.log.last_index
        progress = self._replication.progress.get(self.transferee)
        if progress is None or progress.match_index < last:
            return False
        patient = self._elapsed_ms < self._state.config.election_timeout_ms // 2 and not self._state.storage_stalled
        return self._commit.applied >= last or not patient

    # --- the disk ---------------------------------------------------------------------------------------------------

    def leave(self) -> bool:
        """This leader's disk has stalled: hand over to the voter that holds most of the log. False when the leader
        should step down instead, because no voter can take over or the transfer was tried before.

        A leader goes on leading if the group has no quorum without it, because a successor would need the same disk. If
        that is only so because other voters are down, it tries a transfer again and again. It must not step down then:
        with a stalled disk it does not campaign, and if its log is longer than those of the voters that are left, none
        of them could win."""
        state = self._state
        others = [voter for voter in state.membership.voters if voter != state.me]
        if not has_quorum(state.membership.configuration, others):
            return True
        if self._tried and not self._needed():
            return False
        self._tried = True
        return self.to_best() or self._needed()

    def _needed(self) -> bool:
        """Whether the voters that can be reached have a quorum only together with this leader."""
        state, progress = self._state, self._replication.progress
        there = {
            voter
            for voter in state.membership.voters
            if self._replication.reachable(voter) and not self._disconnected(voter) and not progress[voter].forgetful
        }
        configuration = state.membership.configuration
        return not has_quorum(configuration, there) and has_quorum(configuration, there | {state.me})

    def disk_recovered(self) -> None:
        """The next stall may begin a new transfer."""
        self._tried = False
        self._attempts.clear()

    def to_best(self) -> bool:
        """Hand over to the voter that holds most of the log, to the preferred one of equals. Repeated calls try the
        voters in turn. False when none can take over."""
        if self.transferee:
            return True
        state, progress = self._state, self._replication.progress
        voters = state.membership.configuration.voters
        fit = [voter for voter in voters if voter != state.me and not self.problem_of(voter)]
        if fit:
            self._start(max(fit, key=lambda voter: (-self._attempts[voter], progress[voter].match_index)))
            self._attempts[self.transferee] += 1
        return bool(fit)
