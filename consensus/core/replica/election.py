"""The part of an election that both protocols share: timers, pre-votes, and every change of term, role and leader.

`RaftElection` and the Paxos `Proposer` add how a candidate wins.

Owns: term, vote, role and leader of the shared state; the campaign timer; answers of the election under way.
Invariants: terms never fall; a replica gives one vote a term; a vote is counted or sent only once it is durable; a
replica that hears from a live leader does not help to elect another one (pre-vote and check-quorum, dissertation
sections 9.6 and 6.4.1), unless its control connection to that leader closed (C2 closed-connection). Must not know:
entries, progress, commit.

A pre-vote is a question and promises nothing: it is asked and answered without changing anybody's term. It must always
be answered, and a refusal carries the refuser's own term, or two replicas could wait for each other for ever (bug:
pre_vote_refused_without_term).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from paramserver.consensus.core.interface import AnyMessage, Randomness, ReplicaId, Role, VoteRequest, VoteResponse
from paramserver.consensus.core.quorum import VoteOutcome, election_outcome
from paramserver.consensus.core.replica.config import TERM_MAX
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.state import ReplicaState


class Election(ABC):
    __slots__ = (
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
        "_state",
        "_transferred",
        "_votes_received",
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
        """`on_role` is called after each change of role or term, when the state already holds the new ones.
        `leadership_confirmed`: whether this leader has reason to believe that it still leads. `may_lead`: whether the
        group may need this replica as its leader; whose votes it needs for that is for the configuration in force to
        say."""
        self._state = state
        self._durability = durability
        self._random = random
        self._on_role = on_role
        self._leadership_confirmed = leadership_confirmed
        self._may_lead = may_lead
        self._transferred = False
        """The leader told this candidate to campaign (dissertation section 3.10)."""
        self._votes_received: set[ReplicaId] = set()
        self._refused: set[ReplicaId] = set()
        self._closed: set[ReplicaId] = set()
        """Peers whose control connection is closed."""
        self._lost: ReplicaId = 0
        """The leader whose connection closed and which has not proved since that it lives; 0: none."""
        self._lost_term = 0
        """The term in which `_lost` led."""
        self._silence_ms = 0
        """Time since the last message of the leader."""
        self._restart_timer()

    # --- what a protocol decides ------------------------------------------------------------------------------------

    @abstractmethod
    def is_foreign(self, message: AnyMessage) -> bool:
        """Whether only the other protocol sends this message."""

    @abstractmethod
    def _next_term(self) -> int:
        """The term in which this replica would be a candidate."""

    @abstractmethod
    def _solicit(self) -> None:
        """This replica has become a candidate: ask the voters."""

    @abstractmethod
    def _quorum_granted(self) -> None:
        """A quorum supports this candidate."""

    @abstractmethod
    def _supports(self, request: VoteRequest) -> bool:
        """Whether the log of a pre-vote's sender is acceptable. Called only if nothing else forbids the grant."""

    # --- timers -----------------------------------------------------------------------------------------------------

    def _restart_timer(self) -> None:
        config = self._state.config
        spread = self._random.randrange(0, config.election_spread_ms)
        self._elapsed_ms = 0
        self._deadline_ms = config.election_timeout_ms + spread + self._state.membership.place() * config.place_delay_ms

    def tick(self, elapsed_ms: int) -> None:
        """For replicas that don't lead."""
        self._elapsed_ms += elapsed_ms
        self._silence_ms += elapsed_ms
        if self._elapsed_ms >= self._deadline_ms:
            self.campaign()

    def on_wake(self) -> None:
        """A follower's timers stood still while the group slept, so the leader gets a whole timeout to send
        something."""
        self._silence_ms = 0
        self._restart_timer()

    # --- the leader, alive or lost ----------------------------------------------------------------------------------

    def on_leader_message(self, leader: ReplicaId, *, lately: bool) -> None:
        """The leader of the current term sent a message: follow it, and restart the timer.

        `lately`: the message left a moment ago, because heartbeats never queue behind payload. It proves that the
        leader lives, although its connection was reported closed. An append request may have been under way since
        before that, and proves nothing."""
        if self._state.role is not Role.FOLLOWER or self._state.leader != leader:
            self.become_follower(self._state.term, leader)
        self._silence_ms = 0
        self._restart_timer()
        if lately or self._lost != leader or leader not in self._closed:
            self._lost = 0
        else:
            # The connection is still closed: campaign soon, unless more messages come.
            self._deadline_ms = min(self._deadline_ms, max(self._state.config.hint_retry_ms_min, self._hint_ms(leader)))

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """The closed-connection hint (C2 closed-connection): campaign soon, staggered by place, instead of waiting out
        the timeout."""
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
        """Whether the host said last that the control connection to that replica closed."""
        return replica in self._closed

    def _hint_ms(self, lost: ReplicaId) -> int:
        """How long to wait for voters that are preferred to this one. The lost leader won't campaign, so it is not
        waited for."""
        return self._state.membership.place(without=lost) * self._state.config.hint_delay_ms

    def _hurried(self) -> bool:
        """Whether campaigns follow the short delays of a closed connection, so that several may overlap."""
        return self._lost in self._closed and self._silence_ms < self._state.config.election_timeout_ms

    def _hurry(self, delay_ms: int) -> None:
        self._deadline_ms = min(self._deadline_ms, self._elapsed_ms + delay_ms)
        if self._elapsed_ms >= self._deadline_ms:
            self.campaign()

    def protects_leader(self) -> bool:
        """Whether this replica has reason to believe that a leader is alive, and so refuses to help elect another."""
        state = self._state
        if state.role is Role.LEADER:
            return self._leadership_confirmed()
        return state.leader != 0 and state.leader != self._lost and self._silence_ms < state.config.election_timeout_ms

    # --- changes of role --------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: ReplicaId) -> None:
        state = self._state
        later = term > state.term
        if later:
            state.term = term
            state.vote = 0
        state.role = Role.FOLLOWER
        state.leader = leader
        self._silence_ms = 0
        self._restart_timer()
        if later and not leader and self._hurried():
            # The candidate may lack an entry that came late from the lost leader. A vote for it restarts the timer.
            self._deadline_ms = min(self._deadline_ms, self._state.config.hint_delay_ms + self._hint_ms(self._lost))
        self._on_role()

    def campaign(self) -> None:
        """Ask first whether an election could be won (pre-vote); term and vote stay as they are."""
        state = self._state
        self._restart_timer()
        if not self._may_campaign():
            return
        state.role = Role.PRE_CANDIDATE
        state.leader = 0
        self._votes_received = {state.me}
        self._refused = set()
        self._on_role()
        self._ask(self._next_term(), pre=True)
        self._decide()

    def _may_campaign(self) -> bool:
        """A replica with a stalled disk could not lead, nor make its own vote durable (bug:
        stalled_leader_stays)."""
        state = self._state
        able = self._fit() and not state.removed and self._remembers()
        return able and self._may_lead() and self._next_term() < TERM_MAX - 1

    def _fit(self) -> bool:
        return not self._state.storage_stalled

    def _remembers(self) -> bool:
        """False if acknowledged entries may be lost here: with this replica's vote a leader could win that lacks them,
        too."""
        return not self._state.forgetful

    def campaign_by_order(self) -> None:
        """The leader told this replica to take over, so there is no pre-vote (dissertation section 3.10)."""
        if self._may_campaign():
            self._become_candidate(transferred=True)

    def _become_candidate(self, *, transferred: bool = False) -> None:
        state = self._state
        self._transferred = transferred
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
        """Something became durable: count this candidate's own vote if that was it."""
        state = self._state
        if state.role is Role.CANDIDATE and state.me not in self._votes_received and self._durability.synced():
            self._votes_received.add(state.me)
            self._decide()

    def _become_leader(self) -> None:
        state = self._state
        state.role = Role.LEADER
        state.leader = state.me
        self._lost = 0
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
                # Probably another follower campaigned because of the same closed connection, and the vote was split:
                # try again soon, staggered by place.
                self._retry_soon(self._hint_ms(self._lost))

    def _hopeless(self) -> bool:
        """Somebody refused, and the election is lost if the voters whose connection is closed do not answer."""
        silent = self._closed - self._votes_received
        configuration = self._state.membership.configuration
        outcome = election_outcome(configuration, granted=self._votes_received, refused=self._refused | silent)
        return bool(self._refused) and outcome is VoteOutcome.LOST

    # --- asking -----------------------------------------------------------------------------------------------------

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
        """Count an answer to this replica's own request. If it carries a higher term, the core has adopted that
        before."""
        state = self._state
        if answer.pre:
            asked = Role.PRE_CANDIDATE
            # A refusal carries the refuser's term, a grant the term asked for.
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
        """Ask again soon after a refusal, as long as the connection to the lost leader stays closed (C2
        closed-connection): the voter that refused has probably not noticed yet. A refusal that comes when this replica
        is a candidate or leads already changes nothing."""
        state = self._state
        if state.role in (Role.CANDIDATE, Role.LEADER) or self._lost == 0 or self._lost not in self._closed:
            return
        self._retry_soon()

    def _retry_soon(self, later_ms: int = 0) -> None:
        config = self._state.config
        delay = self._random.randrange(config.hint_retry_ms_min, config.hint_retry_ms_max + 1) + later_ms
        self._deadline_ms = min(self._deadline_ms, self._elapsed_ms + delay)

    # --- being asked ------------------------------------------------------------------------------------------------

    def handle_pre_vote_request(self, request: VoteRequest) -> None:
        free = request.term > self._state.term and not self.protects_leader() and not self._protects_candidate(request)
        granted = free and self._remembers() and self._supports(request)
        if granted and self._hurried():
            self._give_way(request)
        self._answer(request, granted=granted)

    def _protects_candidate(self, request: VoteRequest) -> bool:
        """Whether the election that this replica has just voted in may still be won. A hurried rival would depose the
        winner, and then lose for lack of the winner's first entry."""
        state = self._state
        if not self._hurried() or state.term == self._lost_term:
            return False
        if state.vote == state.me:
            return state.role is Role.CANDIDATE
        return state.vote not in (0, request.sender) and state.vote not in self._closed

    def _give_way(self, request: VoteRequest) -> None:
        """Leave the sender time to win, instead of splitting the vote. Of two replicas that ask at the same time, the
        one with the later log continues, or else the preferred one."""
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
        """Whether the candidate's log is at least as up to date as this one: the last terms are compared first, then
        the lengths (Raft section 5.4.1)."""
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
        """A granted vote carries the term it is given for. A refusal carries this replica's own term, which the
        candidate may not know yet (bug: pre_vote_refused_without_term)."""
        return request.term if granted else self._state.term
