"""Put an idle group to sleep, so that it sends no heartbeats (C5 quiescence).

Invariants:

* A leader sleeps only when all entries are committed, every member holds them, and every member has responded to a
  heartbeat that announced the sleep. This includes learners, because a sleeping leader sends nothing.
* A follower that receives such a heartbeat sleeps only if its log ends at the heartbeat's commit index. The entire log
  must also be durable, committed and known to match the leader's log.
* Any event wakes the group.
* After it wakes, a leader rejects other candidates only once a quorum has confirmed it again (bug:
  quiesced_leader_protects_itself).

A sleeping leader gets no ticks, so it cannot notice that it has lost its quorum (bug: leader_without_quorum_goes_on).
The host therefore wakes it when a member's connection closes or a member's node stops responding. The leader then
resumes checking that a quorum responds (check-quorum).
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import (
    AnyMessage,
    AppendRequest,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Prepare,
    Promise,
    ReadRequest,
    RejoinRequest,
    ReplicaId,
    Role,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.progress import ProgressState
from paramserver.consensus.core.replica.replication import Replication
from paramserver.consensus.core.replica.state import ReplicaState


class Quiescence:
    __slots__ = (
        "_commit",
        "_disconnected",
        "_idle_ms",
        "_replication",
        "_round",
        "_state",
        "_wake_round",
        "asleep",
    )

    def __init__(
        self,
        state: ReplicaState,
        commit: Commit,
        replication: Replication,
        disconnected: Callable[[ReplicaId], bool],
    ) -> None:
        self._state = state
        self._commit = commit
        self._replication = replication
        self._disconnected = disconnected
        self.asleep = False
        self.stop()

    def stop(self) -> None:
        """Reset the state after a change of role, term or leader."""
        self.asleep = False
        self._idle_ms = 0
        self._round = 0
        """A heartbeat round that announced the sleep, or 0. A leader stores the first such round, and a follower stores
        the latest.
        """
        self._wake_round = 0
        """After this leader wakes, a quorum must respond to this heartbeat round to confirm that it still leads. The
        value is 0 when no confirmation is pending.
        """
        self._replication.quiesce = False

    # --- falling asleep ---------------------------------------------------------------------------------------------

    def tick(self, elapsed_ms: int, *, busy: bool) -> None:
        """Advance a leader's idle timer. `busy` means that reads or a leadership transfer are in progress."""
        config = self._state.config
        if not config.quiesce_after_ms:
            return
        if busy or not self._all_done():
            self.wake()
            return
        self._idle_ms += elapsed_ms
        if self._idle_ms < config.quiesce_after_ms:
            return
        replication = self._replication
        if not self._round:
            self._round = replication.round + 1
            replication.quiesce = True
            replication.heartbeat()
        elif all(progress.round >= self._round for progress in replication.progress.values()):
            self.asleep = True

    def _all_done(self) -> bool:
        """Return whether all entries are committed, and every member is connected and holds the entire log."""
        state, last = self._state, self._state.log.last_index
        if not self.leadership_confirmed() or self._commit.index != last or state.log.flushed != last:
            return False
        if state.storage_stalled or state.membership.configuration.outgoing:
            return False
        return all(
            progress.match_index == last
            and progress.state is ProgressState.REPLICATE
            and not progress.forgetful
            and not self._disconnected(progress.replica)
            for progress in self._replication.progress.values()
        )

    def handle_heartbeat(self, heartbeat: Heartbeat, *, verified: int, busy: bool) -> None:
        """Fall asleep if the heartbeat announces sleep and this follower has no work left.

        `verified` is the index up to which this log is known to match the leader's log.
        """
        state, last = self._state, self._state.log.last_index
        may = not busy and not state.storage_stalled and not self._disconnected(heartbeat.sender)
        done = last == heartbeat.commit == self._commit.index == verified == state.log.flushed
        if heartbeat.quiesce and may and done:
            self.asleep = True
            self._round = heartbeat.round

    # --- waking -----------------------------------------------------------------------------------------------------

    def wakes(self, message: AnyMessage) -> bool:
        """Return whether a message signals new activity, rather than being left over from before the sleep."""
        state = self._state
        if isinstance(message, VoteRequest | Prepare | ReadRequest | RejoinRequest):
            return True
        if message.term != state.term:
            return message.term > state.term
        if state.role is Role.LEADER:
            match message:
                case HeartbeatResponse():
                    return message.forgetful
                case AppendResponse():
                    return message.forgetful or message.rejected
                case VoteResponse() | Promise():
                    return False
                case _:
                    return True
        match message:
            case Heartbeat():
                return not message.quiesce and message.round > self._round
            case AppendRequest():
                ends = message.previous_index + len(message.entries)
                return ends > state.log.last_index or message.commit > self._commit.index
            case HeartbeatResponse() | AppendResponse() | VoteResponse():
                return False
            case _:
                return True

    def wake(self) -> bool:
        """Reset the idle timer and wake this replica. Return True if it was asleep.

        A follower that was asleep must restart its election timer. A leader resumes its heartbeats, which wake the
        followers.
        """
        slept, self.asleep = self.asleep, False
        self._idle_ms = 0
        if self._state.role is not Role.LEADER:
            self._round = 0
            return slept
        if self._round:
            self._round = 0
            self._replication.quiesce = False
            if slept:
                self._wake_round = self._replication.round + 1
                self._replication.forget_contact()
            self._replication.heartbeat()
        return slept

    def leadership_confirmed(self) -> bool:
        """Return whether this leader has never slept, or a quorum has responded to it since it woke."""
        if self._wake_round and self._replication.confirmed_round() >= self._wake_round:
            self._wake_round = 0
        return self._wake_round == 0
