"""A Paxos acceptor in phase 1: it promises a ballot, and serves its log to that ballot's proposer.

Invariants:

* A promise is sent only once it is durable. A forgetful replica, which may have lost acknowledged entries, never
  promises (X1 durable-promises).
* After a promise, the acceptor's log does not change until the acceptor follows a leader or adopts a higher ballot.
  Every response to the proposer therefore describes the same log.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import Fetch, Prepare, Promise, ReplicaId, Suffix
from paramserver.consensus.core.replica.commit import Commit
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.core.replica.state import ReplicaState


class Acceptor:
    """Handles only requests of the current ballot. The core has already adopted or rejected any other ballot."""

    __slots__ = ("_commit", "_durability", "_send_snapshot", "_sending_snapshot", "_snapshot_failed", "_state")

    def __init__(
        self, state: ReplicaState, durability: Durability, commit: Commit, send_snapshot: Callable[[ReplicaId], None]
    ) -> None:
        self._state = state
        self._durability = durability
        self._commit = commit
        self._send_snapshot = send_snapshot
        self.role_changed()

    def role_changed(self) -> None:
        self._sending_snapshot = False
        self._snapshot_failed = False
        """A failed snapshot transfer is not retried, so that the proposer gives up and another proposer can try."""

    def handle_prepare(self, prepare: Prepare) -> bool:
        """Respond to a `Prepare`, and return whether the ballot was promised to the sender."""
        state = self._state
        granted = self._may_promise(prepare.sender)
        if granted:
            state.vote = prepare.sender
        self._durability.send_durable(
            Promise(
                sender=state.me,
                to=prepare.sender,
                term=state.term,
                incarnation=state.incarnation,
                granted=granted,
                last_index=state.log.last_index,
                last_term=state.log.last_term,
                sending_snapshot=self._sending_snapshot,
            )
        )
        return granted

    def _may_promise(self, proposer: ReplicaId) -> bool:
        state = self._state
        return state.vote in (0, proposer) and state.leader in (0, proposer) and not state.forgetful

    def handle_fetch(self, fetch: Fetch) -> None:
        """Send the entries after the requested position.

        If the logs differ at that position, send the highest position at which they can match instead.
        """
        state, log = self._state, self._state.log
        if state.vote != fetch.sender or state.leader or state.forgetful:
            state.drop("stale_fetch")
            return
        index = log.last_up_to(fetch.previous_index, fetch.previous_term)
        term = log.term(index)
        if term is None or term > fetch.previous_term:
            self._offer_snapshot(fetch.sender)
            return
        entries = log.slice(index + 1, bytes_max=state.config.catch_up_bytes_max) if term == fetch.previous_term else ()
        self._durability.send_durable(
            Suffix(
                sender=state.me,
                to=fetch.sender,
                term=state.term,
                incarnation=state.incarnation,
                previous_index=index,
                previous_term=term,
                commit=self._commit.index,
                entries=entries,
            )
        )

    def _offer_snapshot(self, proposer: ReplicaId) -> None:
        """Send a snapshot, because the entries that the proposer lacks have been compacted."""
        if not self._sending_snapshot and not self._snapshot_failed:
            self._sending_snapshot = True
            self._send_snapshot(proposer)

    def snapshot_sent(self, replica: ReplicaId, *, ok: bool) -> None:
        if self._sending_snapshot and replica == self._state.vote:
            self._sending_snapshot = False
            self._snapshot_failed = not ok
