"""Run the parts of an election that both protocols share: timers, pre-votes and changes of term, role and leader.

`RaftElection` and the Paxos `Proposer` define how a candidate wins.

Invariants:

* Terms never decrease, and a replica casts one vote per term.
* A vote is counted or sent only after it is durable.
* A replica that hears from a live leader does not help to elect another (pre-vote and check-quorum, dissertation
  sections 9.6 and 6.4.1), unless its control connection to the leader closed (C2 closed-connection).

A pre-vote asks whether the sender could win, and promises nothing. It always gets a response, and a rejection carries
the responder's term (bug: pre_vote_refused_without_term).

Example: only A and B are running. A is in term 3 with the newer log, and B is in term 5. A rejects B because of its
log, and B rejects A's pre-vote for term 4 because of its term. If rejections carried no term, both would wait forever.
Instead, B's rejection tells A about term 5, so A asks for term 6 and wins.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from paramserver.consensus.core.interface import AnyMessage, Randomness, ReplicaId, Role, VoteRequest, VoteResponse
from paramserver.consensus.core.quorum import VoteOutcome, election_outcome
from paramserver.consensus.core.replica.config import TERM_MAX
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.state import ReplicaState

BACK_OFF_MAX = 4
"""The maximum number of times that a candidate doubles its wait for votes."""


class Election(ABC):
    __slots__ = (
        "_candidacy_ms",
        "_closed",
        "_deadline_ms",
        "_durability",
        "_elapsed_ms",
        "_leadership_confirmed",
        "_lost",
        "_lost_term",
        "_may_lead",
        "_on_role",
        "_random",
        "_refused",
        "_silence_ms",
        "_spread_ms",
        "_state",
        "_timeouts",
        "_transferred",
        "_votes_received",
        "cause",
    )

    def __init__(
        self,
        state: ReplicaState,
        durability: Durability,
        random: Randomness,
        on_role: Callable[[], None],
        leadership_confirmed: Callable[[], bool],
        may_lead: Callable[[], bool],
    ) -> None:
        """Create the election with three callbacks.

        `on_role` is called after each change of role or term. `leadership_confirmed` returns whether this leader has
        reason to believe that it still leads. `may_lead` returns whether the group may need this replica as its leader.
        The active configuration alone decides whose votes this replica needs.
        """
        self._state = state
        self._durability = durability
        self._random = random
        self._on_role = on_role
        self._leadership_confirmed = leadership_confirmed
        self._may_lead = may_lead
        self._transferred = False
        """True if this replica is campaigning because the leader told it to take over (dissertation section 3.10)."""
        self._votes_received: set[ReplicaId] = set()
        self._refused: set[ReplicaId] = set()
        self._closed: set[ReplicaId] = set()
        """Peers whose control connection is closed."""
        self._lost: ReplicaId = 0
        """The lost leader, or 0. A leader is lost from the time its connection closes until it proves to be alive."""
        self._lost_term = 0
        """The term in which `_lost` led."""
        self._silence_ms = 0
        """Time since the last message of the leader."""
        self._timeouts = 0
        """The number of this replica's candidacies that have timed out since it last knew a leader."""
        self._candidacy_ms = 0
        """The time that this replica has waited for others since it last became a candidate."""
        self.cause = "the group had no leader when this replica started"
        self._restart_timer()

    # --- protocol-specific methods ----------------------------------------------------------------------------------

    @abstractmethod
    def is_foreign(self, message: AnyMessage) -> bool:
        """Return whether only the other protocol sends this message."""

    @abstractmethod
    def _next_term(self) -> int:
        """Return the term in which this replica would campaign."""

    @abstractmethod
    def _solicit(self) -> None:
        """Ask the voters for support after this replica has become a candidate."""

    @abstractmethod
    def _quorum_granted(self) -> None:
        """Continue after a quorum has supported this candidate."""

    @abstractmethod
    def _supports(self, request: VoteRequest) -> bool:
        """Return whether the log of a pre-vote's sender is acceptable. This is called only if all other checks pass."""

    # --- timers -----------------------------------------------------------------------------------------------------

    def _restart_timer(self) -> None:
        """Start a timeout with a new random length."""
        self._spread_ms = self._random.randrange(0, self._state.config.election_spread_ms)
        self._rewind_timer()

    def _rewind_timer(self) -> None:
        """Start the timeout again. Its random part changes only when leadership is in question."""
        config, position = self._state.config, self._state.membership.position
        self._elapsed_ms = 0
        self._deadline_ms = config.election_timeout_ms + self._spread_ms + position * config.place_delay_ms
        if not self._state.term and position:
            self._deadline_ms += config.first_election_delay_ms
        if self._state.role is Role.CANDIDATE:
            # A voter's busy disk can take longer than an election timeout to store each vote (C10 busy-is-not-failed).
            self._deadline_ms <<= min(self._timeouts, BACK_OFF_MAX)

    def tick(self, elapsed_ms: int) -> None:
        """Advance the timers of a non-leader, and campaign if the election timeout expires."""
        self._silence_ms += elapsed_ms
        if self._awaits_disk():
            return
        self._elapsed_ms += elapsed_ms
        self._candidacy_ms += elapsed_ms
        if self._elapsed_ms >= self._deadline_ms:
            self._timeouts += self._state.role is Role.CANDIDATE
            self.campaign()

    def round_trip_ms(self) -> int:
        """Return how long a new leader waited for its quorum, but at most the timeout of its candidacy."""
        return min(self._candidacy_ms, self._deadline_ms)

    def steady(self) -> bool:
        """Return whether this replica trusts a leader, and no timer expires within two heartbeat intervals."""
        config = self._state.config
        left_ms = min(self._deadline_ms - self._elapsed_ms, config.election_timeout_ms - self._silence_ms)
        return self._state.leader != 0 and not self._lost and left_ms > 2 * config.heartbeat_ms

    def _awaits_disk(self) -> bool:
        """Return whether this replica's vote is still being written. A new election would only discard that vote."""
        return self._state.vote != 0 and not self._state.leader and not self._durability.synced()

    def on_wake(self) -> None:
        """Restart the timers when a sleeping group wakes, so that the leader has a full timeout to send a message."""
        self._silence_ms = 0
        self._restart_timer()

    # --- the leader, alive or lost ----------------------------------------------------------------------------------

    def on_leader_message(self, leader: ReplicaId, *, lately: bool) -> None:
        """Follow the leader of the current term and restart the timer.

        `lately` means that the message was sent very recently, like a heartbeat, which never queues behind payload.
        A recent message proves that the leader is alive even if its connection was reported closed. An append request
        proves nothing, because it may have been sent before the connection closed.
        """
        if self._state.role is not Role.FOLLOWER or self._state.leader != leader:
            self.become_follower(self._state.term, leader)
        self._silence_ms = self._timeouts = 0
        self.cause = "the previous leader was silent for an election timeout"
        self._rewind_timer()
        if lately or self._lost != leader or leader not in self._closed:
            self._lost = 0
        else:
            # This message may have been sent before the leader's connection closed, and the connection is still closed.
            # Campaign soon, unless more messages arrive.
            self._deadline_ms = min(self._deadline_ms, max(self._state.config.hint_retry_ms_min, self._hint_ms(leader)))

    def contact(self, leader: ReplicaId) -> bool:
        """Restart the timers if this replica follows that leader and does not suspect it. Return whether it does."""
        if not leader or self._state.leader != leader or self._lost:
            return False
        self._silence_ms = self._elapsed_ms = 0
        return True

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """Track a control connection. If the leader's connection closed, campaign early (C2 closed-connection).

        Voters campaign in order of preference, without waiting for the election timeout.
        """
        if not closed:
            self._closed.discard(replica)
            return
        self._closed.add(replica)
        state = self._state
        if state.role is not Role.FOLLOWER or state.leader != replica:
            return
        self._lost, self._lost_term = replica, state.term
        self._hurry(self._hint_ms(replica))

    def disconnected(self, replica: ReplicaId) -> bool:
        """Return whether the host last reported the control connection to that replica as closed."""
        return replica in self._closed

    def _hint_ms(self, lost: ReplicaId) -> int:
        """Return how long to wait for the more preferred voters. The lost leader is not counted."""
        return self._state.membership.place(without=lost) * self._state.config.hint_delay_ms

    def _hurried(self) -> bool:
        """Return whether the leader was lost recently and its connection is still closed.

        Replicas then campaign after short delays, so their campaigns may overlap.
        """
        return self._lost in self._closed and self._silence_ms < self._state.config.election_timeout_ms

    def _hurry(self, delay_ms: int) -> None:
        self._deadline_ms = min(self._deadline_ms, self._elapsed_ms + delay_ms)
        if self._elapsed_ms >= self._deadline_ms:
            self.campaign()

    def protects_leader(self) -> bool:
        """Return whether this replica believes that a leader is alive, and therefore rejects other candidates."""
        state = self._state
        if state.role is Role.LEADER:
            return self._leadership_confirmed()
        return state.leader != 0 and state.leader != self._lost and self._silence_ms < state.config.election_timeout_ms

    # --- changes of role --------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: ReplicaId) -> None:
        state = self._state
        if state.role is Role.LEADER:
            self.cause = "no other replica took over after this replica stepped down"
        later = term > state.term
        if later:
            state.term = term
            state.vote = 0
        state.role = Role.FOLLOWER
        state.leader = leader
        self._silence_ms = 0
        self._restart_timer()
        if later and not leader and self._hurried():
            # Another replica is campaigning, but it may lose because it lacks one of the lost leader's last entries.
            # Prepare to campaign soon. Voting for that candidate restarts the timer.
            self._deadline_ms = min(self._deadline_ms, self._state.config.hint_delay_ms + self._hint_ms(self._lost))
        self._on_role()

    def campaign(self) -> None:
        """Start a pre-vote, which asks whether this replica could win without changing its term or vote."""
        state = self._state
        self._restart_timer()
        if not self._may_campaign():
            return
        if self._lost:
            self.cause = f"the connection to the previous leader, replica {self._lost}, closed"
        state.role = Role.PRE_CANDIDATE
        state.leader = 0
        self._votes_received = {state.me}
        self._refused = set()
        self._on_role()
        self._ask(self._next_term(), pre=True)
        self._decide()

    def _may_campaign(self) -> bool:
        """Return whether this replica may campaign.

        A replica with a stalled disk can neither lead nor make its own vote durable (bug: stalled_leader_stays).
        """
        state = self._state
        able = self._fit() and not state.removed and self._remembers()
        return able and self._may_lead() and self._next_term() < TERM_MAX - 1

    def _fit(self) -> bool:
        return not self._state.storage_stalled

    def _remembers(self) -> bool:
        """Return False if this replica may have lost acknowledged entries.

        Its vote could then elect a leader that also lacks those entries. See rejoin.py for an example.
        """
        return not self._state.forgetful

    def campaign_by_order(self) -> None:
        """Campaign without a pre-vote, because the leader told this replica to take over (dissertation section
        3.10)."""
        if self._may_campaign():
            self.cause = "the previous leader transferred its leadership"
            self._become_candidate(transferred=True)

    def _become_candidate(self, *, transferred: bool = False) -> None:
        state = self._state
        self._transferred = transferred
        self._candidacy_ms = 0
        state.term = self._next_term()
        state.vote = state.me
        state.role = Role.CANDIDATE
        state.leader = 0
        # The candidate's own vote counts once it is durable, like any other.
        self._votes_received = set()
        self._refused = set()
        self._restart_timer()
        self._on_role()
        self._solicit()

    def vote_durable(self) -> None:
        """Count this candidate's own vote if the last write made it durable."""
        state = self._state
        if state.me not in self._votes_received and self._durability.synced():
            self._votes_received.add(state.me)
            self._decide()

    def _become_leader(self) -> None:
        state = self._state
        state.role = Role.LEADER
        state.leader = state.me
        self._lost = self._timeouts = 0
        self._on_role()

    def _decide(self) -> None:
        state = self._state
        outcome = election_outcome(state.membership.configuration, granted=self._votes_received, refused=self._refused)
        if outcome is VoteOutcome.WON:
            if state.role is Role.PRE_CANDIDATE:
                self._become_candidate()
            else:
                self._quorum_granted()
        elif state.role is Role.CANDIDATE and (outcome is VoteOutcome.LOST or self._hopeless()):
            self.become_follower(state.term, 0)
            if self._lost in self._closed:
                # Another follower probably campaigned because of the same closed connection, and the vote was split.
                # Try again soon, with a delay that depends on this replica's position in the list of voters.
                self._retry_soon(self._hint_ms(self._lost))

    def _hopeless(self) -> bool:
        """Return whether a voter rejected this candidate, and the candidate cannot win without disconnected voters."""
        silent = self._closed - self._votes_received
        configuration = self._state.membership.configuration
        outcome = election_outcome(configuration, granted=self._votes_received, refused=self._refused | silent)
        return bool(self._refused) and outcome is VoteOutcome.LOST

    # --- requesting votes -------------------------------------------------------------------------------------------

    def _ask(self, term: int, *, pre: bool) -> None:
        state = self._state
        # A pre-vote names the term that would follow. A request for a real vote waits until the candidate's own vote is
        # durable.
        send = self._durability.send if pre else self._durability.send_durable
        for voter in state.membership.voters:
            if voter != state.me:
                send(
                    VoteRequest(
                        sender=state.me,
                        to=voter,
                        term=term,
                        incarnation=state.incarnation,
                        pre=pre,
                        last_index=state.log.last_index,
                        last_term=state.log.last_term,
                        transfer=self._transferred and not pre,
                    )
                )

    def handle_vote_response(self, answer: VoteResponse) -> None:
        """Count a response to this replica's request. The core has already adopted any higher term in it."""
        state = self._state
        if answer.pre:
            asked = Role.PRE_CANDIDATE
            # A rejection carries the responder's term, and a grant carries the requested term.
            current = answer.term == self._next_term() if answer.granted else True
        else:
            asked = Role.CANDIDATE
            current = answer.term == state.term
        if state.role is not asked or not current:
            state.drop("stale_vote")
            return
        (self._votes_received if answer.granted else self._refused).add(answer.sender)
        self._decide()

    def retry_refused_pre_vote(self) -> None:
        """Retry a rejected pre-vote soon if the lost leader's connection is still closed (C2 closed-connection).

        The voter has probably not noticed the loss yet. A candidate or leader ignores the rejection.
        """
        state = self._state
        if state.role in (Role.CANDIDATE, Role.LEADER) or self._lost == 0 or self._lost not in self._closed:
            return
        self._retry_soon()

    def _retry_soon(self, later_ms: int = 0) -> None:
        config = self._state.config
        delay = self._random.randrange(config.hint_retry_ms_min, config.hint_retry_ms_max + 1) + later_ms
        self._deadline_ms = min(self._deadline_ms, self._elapsed_ms + delay)

    # --- responding to vote requests --------------------------------------------------------------------------------

    def handle_pre_vote_request(self, request: VoteRequest) -> None:
        free = request.term > self._state.term and not self.protects_leader() and not self._protects_candidate(request)
        granted = free and self._remembers() and self._supports(request)
        if granted and self._hurried():
            self._give_way(request)
        self._answer(request, granted=granted)

    def _protects_candidate(self, request: VoteRequest) -> bool:
        """Return whether this replica recently voted for a candidate that may still win and is not the sender.

        The sender's pre-vote is then rejected. Otherwise the sender could depose the winner with a higher term, and
        then lose the election because it lacks the winner's first entry.
        """
        state = self._state
        if not self._hurried() or state.term == self._lost_term:
            return False
        if state.vote == state.me:
            return state.role is Role.CANDIDATE
        return state.vote not in (0, request.sender) and state.vote not in self._closed

    def _give_way(self, request: VoteRequest) -> None:
        """Delay this replica's campaign so that the sender can win without a split vote.

        If both replicas are running a pre-vote, the one with the newer log continues. With equal logs, the one that
        comes first in the list of voters continues.
        """
        state = self._state
        pause_ms = self._elapsed_ms + 2 * state.config.hint_delay_ms
        self._deadline_ms = max(self._deadline_ms, pause_ms)
        order = [voter for voter in state.membership.voters if voter in (state.me, request.sender)]
        theirs = (request.last_term, request.last_index, order[:1] == [request.sender])
        if state.role is Role.PRE_CANDIDATE and theirs > (state.log.last_term, state.log.last_index, False):
            state.role = Role.FOLLOWER
            self._deadline_ms = pause_ms
            self._on_role()

    def _up_to_date(self, request: VoteRequest) -> bool:
        """Return whether the candidate's log is at least as up to date as this log (Raft section 5.4.1).

        The last terms are compared first, and then the lengths. For example, a log that ends at entry 5 of term 3 is
        newer than a log that ends at entry 9 of term 2.
        """
        log = self._state.log
        return (request.last_term, request.last_index) >= (log.last_term, log.last_index)

    def _answer(self, request: VoteRequest, *, granted: bool) -> None:
        state = self._state
        self._durability.send_durable(
            VoteResponse(
                sender=state.me,
                to=request.sender,
                term=self._answer_term(request, granted=granted),
                incarnation=state.incarnation,
                pre=request.pre,
                granted=granted,
            )
        )

    def _answer_term(self, request: VoteRequest, *, granted: bool) -> int:
        """Return the requested term for a grant, and this replica's term for a rejection.

        A rejected candidate may not know this replica's term yet (bug: pre_vote_refused_without_term).
        """
        return request.term if granted else self._state.term
