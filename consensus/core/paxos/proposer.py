"""Run Paxos phase 1 as a proposer: collect promises, recover the best promised log, and then lead.

Invariant: the proposer leads only when a quorum has promised its ballot and no log in that quorum is better than its
own (X2 recover-before-leading). A log is better if its last entry has a higher ballot, or the same ballot and a higher
index. Fetched entries can change the configuration, so the proposer recounts the promises after each fetch.

Example with three voters: replica 2 prepares ballot 3002, and its log ends at entry 7 of ballot 1001. Replica 3
promises with a log that ends at entry 9 of ballot 1001. Entries 8 and 9 may have been chosen, so replica 2 fetches them
before it leads. The acceptor that supplies the entries is called the donor.

The pre-vote is shared with Raft. It only chooses which replica proposes, and safety does not depend on it.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import (
    AnyMessage,
    Prepare,
    Promise,
    Randomness,
    ReplicaId,
    Role,
    Suffix,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.paxos.ballot import next_ballot, rank
from paramserver.consensus.core.paxos.recovery import LogRecovery
from paramserver.consensus.core.quorum import has_quorum
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.election import Election
from paramserver.consensus.core.replica.state import ReplicaState

STALL_TIMEOUTS = 10
"""The proposer gives up on a donor after this many election timeouts without progress. If no other donor is left, the
proposer waits the same number of timeouts before it campaigns again, so that other replicas can try.
"""


class Proposer(Election):
    def __init__(
        self,
        state: ReplicaState,
        durability: Durability,
        commit: Commit,
        random: Randomness,
        on_role: Callable[[], None],
        leadership_confirmed: Callable[[], bool],
        may_lead: Callable[[], bool],
    ) -> None:
        super().__init__(state, durability, random, on_role, leadership_confirmed, may_lead)
        self._commit = commit
        self._promises: dict[ReplicaId, Promise] = {}
        self._recovery: LogRecovery | None = None
        self._failed_donors: set[ReplicaId] = set()
        """Acceptors that stalled or restarted as donors in this ballot."""
        self._prepared_ms = 0
        """Time since the last `Prepare` was sent."""
        self._deferred_ms: int | None = None
        """The time since this replica first rejected a pre-vote because the sender's log was older. None if that has
        not happened since the last message from a leader or proposer.
        """
        self._proposer_alive = False
        """True if this replica promised another replica's ballot and has not timed out since the last `Prepare`."""

    def is_foreign(self, message: AnyMessage) -> bool:
        return isinstance(message, VoteRequest | VoteResponse) and not message.pre

    def tick(self, elapsed_ms: int) -> None:
        if self._deferred_ms is not None:
            self._deferred_ms += elapsed_ms
        if self._state.role is Role.CANDIDATE:
            self._tick_candidate(elapsed_ms)
        super().tick(elapsed_ms)

    # --- which replica proposes -------------------------------------------------------------------------------------

    def _supports(self, request: VoteRequest) -> bool:
        """Return whether to grant a pre-vote. A sender with an older log is supported only after a delay.

        During the delay, this replica tries to become the leader itself. Unlike the sender, it would not have to fetch
        the newer entries.
        """
        state = self._state
        if self._up_to_date(request):
            return True
        if self._proposer_alive or state.role is Role.CANDIDATE:
            return False
        if self._deferred_ms is None:
            self._deferred_ms = 0
            if state.config.recover_after_ms and state.role is not Role.LEADER:
                self._retry_soon(self._hint_ms(request.sender))
        return self._deferred_ms >= state.config.recover_after_ms

    def retry_refused_pre_vote(self) -> None:
        """Retry the pre-vote soon.

        If an acceptor rejected it because this replica's log is older, that acceptor will grant it after
        `recover_after_ms`.
        """
        if self._state.role is Role.PRE_CANDIDATE:
            self._deadline_ms = min(self._deadline_ms, self._elapsed_ms + self._state.config.election_timeout_ms)
        super().retry_refused_pre_vote()

    def promised(self) -> None:
        """Restart the election timer to give time to the proposer whose `Prepare` this replica just granted."""
        if not self._state.leader:
            self._proposer_alive, self._deferred_ms = True, None
            self._restart_timer()

    def on_leader_message(self, leader: ReplicaId, *, lately: bool) -> None:
        self._proposer_alive, self._deferred_ms = False, None
        super().on_leader_message(leader, lately=lately)

    def campaign(self) -> None:
        self._proposer_alive = False
        if self._state.role is Role.CANDIDATE:
            # This candidate timed out. Step down first, because `super().campaign()` leaves the role unchanged if this
            # replica may no longer campaign.
            self.become_follower(self._state.term, 0)
        super().campaign()

    # --- prepare ----------------------------------------------------------------------------------------------------

    def _next_term(self) -> int:
        return next_ballot(self._state.term, self._state.me)

    def _solicit(self) -> None:
        self._promises, self._recovery, self._deferred_ms = {}, None, None
        self._failed_donors = set()
        self._prepare()

    def _prepare(self) -> None:
        state = self._state
        self._prepared_ms = 0
        donor = () if self._recovery is None else (self._recovery.promise.sender,)
        for acceptor in dict.fromkeys((*state.membership.voters, *donor)):
            if acceptor != state.me:
                self._durability.send_durable(
                    Prepare(
                        sender=state.me,
                        to=acceptor,
                        term=state.term,
                        incarnation=state.incarnation,
                        transfer=self._transferred,
                    )
                )

    def _tick_candidate(self, elapsed_ms: int) -> None:
        config, recovery = self._state.config, self._recovery
        self._prepared_ms += elapsed_ms
        if self._prepared_ms >= config.heartbeat_ms and self._durability.synced():
            self._prepare()
        if recovery is None:
            return
        recovery.tick(elapsed_ms)
        if recovery.stalled_ms < STALL_TIMEOUTS * config.election_timeout_ms:
            recovery.send_due()
            return
        self._state.drop("recovery_stalled")
        self._failed_donors.add(recovery.promise.sender)
        if (donor := self._donor()) and donor.sender not in self._failed_donors:
            self._recover_from(donor)
        else:
            self._let_others_try()

    def cannot_store(self) -> None:
        """Give up a recovery at once. No other donor would help, and the acceptors wait while this ballot lasts."""
        if self._state.role is Role.CANDIDATE and self._recovery is not None:
            self._let_others_try()

    def _let_others_try(self) -> None:
        self.become_follower(self._state.term, 0)
        self._deadline_ms += STALL_TIMEOUTS * self._state.config.election_timeout_ms

    def handle_promise(self, promise: Promise) -> None:
        if self._state.role is not Role.CANDIDATE:
            self._state.drop("stale_vote")
            return
        recovery = self._recovery
        if recovery is not None and promise.sender == recovery.promise.sender:
            if promise.granted and recovery.is_source(promise):
                self._restart_timer()  # The donor is still responding, so postpone the election timeout.
                if promise.sending_snapshot:
                    recovery.stalled_ms = 0
            else:
                self._failed_donors.add(promise.sender)
                self._recovery = None
        if promise.granted:
            self._promises[promise.sender] = promise
            self._votes_received.add(promise.sender)
        else:
            self._promises.pop(promise.sender, None)
            self._votes_received.discard(promise.sender)
            self._refused.add(promise.sender)
        self._decide()

    # --- recover ----------------------------------------------------------------------------------------------------

    def _quorum_granted(self) -> None:
        if self._recovered():
            self._lead()
        elif self._recovery is None and (donor := self._donor()):
            self._recover_from(donor)

    def _recover_from(self, donor: Promise) -> None:
        self._recovery = LogRecovery(self._state, self._durability, self._commit, donor)
        self._recovery.send_due()

    def _recovered(self) -> bool:
        return self._is_sufficient(rank(self._state.log))

    def _is_sufficient(self, log_rank: tuple[int, int]) -> bool:
        """Return whether a log of this rank (last ballot, last index) is sufficient: it holds every chosen entry.

        A log is sufficient if a quorum of acceptors has promised, and none of their logs is better than it.
        """
        ahead = {acceptor for acceptor, promise in self._promises.items() if rank(promise) > log_rank}
        return has_quorum(self._state.membership.configuration, self._votes_received - ahead)

    def _donor(self) -> Promise | None:
        """Return the promise with the best sufficient log, preferring acceptors that have not failed as donors.

        A log that is better than the local log but not sufficient may contradict a chosen entry, so it does not
        qualify.
        """
        own = rank(self._state.log)
        ahead = (one for one in self._promises.values() if rank(one) > own and self._is_sufficient(rank(one)))
        return max(ahead, key=lambda one: (one.sender not in self._failed_donors, rank(one)), default=None)

    def _lead(self) -> None:
        self._recovery = None
        if self._may_lead():
            self._become_leader()
        else:
            self.become_follower(self._state.term, 0)

    def handle_suffix(self, suffix: Suffix) -> None:
        recovery = self._recovery
        if self._state.role is not Role.CANDIDATE or recovery is None or not recovery.is_source(suffix):
            self._state.drop("stale_suffix")
            return
        recovery.handle_suffix(suffix)
        self._log_changed(recovery)

    def snapshot_taken(self) -> None:
        """Continue the recovery after an acceptor's snapshot has been added to the log."""
        if self._state.role is Role.CANDIDATE and self._recovery is not None:
            self._recovery.matched(self._commit.index)
            self._log_changed(self._recovery)

    def _log_changed(self, recovery: LogRecovery) -> None:
        if rank(self._state.log) >= rank(recovery.promise):
            self._recovery = None
        self._decide()
        if self._state.role is Role.CANDIDATE and self._recovery is not None:
            self._recovery.send_due()
