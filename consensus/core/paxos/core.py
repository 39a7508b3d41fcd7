"""A replica that elects its leader by Paxos phase 1. It routes that phase's messages to the proposer and acceptor."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import (
    AnyMessage,
    Fetch,
    Prepare,
    Promise,
    Randomness,
    ReplicaId,
    SnapshotMeta,
    SnapshotOffer,
    Suffix,
)
from paramserver.consensus.core.paxos.acceptor import Acceptor
from paramserver.consensus.core.paxos.ballot import owns
from paramserver.consensus.core.paxos.proposer import Proposer
from paramserver.consensus.core.replica.core import ReplicaCore


class PaxosCore(ReplicaCore[Proposer]):
    """The Multi-Paxos implementation of `interface.Core`. Its terms are ballots."""

    _acceptor: Acceptor

    def _make_election(
        self, random: Randomness, leadership_confirmed: Callable[[], bool], may_lead: Callable[[], bool]
    ) -> Proposer:
        state, durability, commit = self._state, self._durability, self._commit
        self._acceptor = Acceptor(state, durability, commit, self._send_snapshot)
        return Proposer(state, durability, commit, random, self._role_changed, leadership_confirmed, may_lead)

    def _send_snapshot(self, proposer: ReplicaId) -> None:
        self._replication.snapshots_due.append(proposer)

    def _from_leader(self, message: AnyMessage) -> bool:
        """Return whether the leader sent the message. In Paxos, acceptors also send entries and snapshots."""
        if isinstance(message, SnapshotOffer):
            return owns(message.sender, message.term) and not self._proposed(message.term)
        return not isinstance(message, Suffix) and super()._from_leader(message)

    def _proposed(self, ballot: int) -> bool:
        """Return whether `ballot` is the current ballot, was prepared by this replica, and has no leader yet."""
        state = self._state
        return (state.term, state.vote, state.leader) == (ballot, state.me, 0)

    def _step_election(self, message: AnyMessage) -> None:
        match message:
            case Prepare():
                self._replication.doubted(message.sender)
                if self._acceptor.handle_prepare(message):
                    self._election.promised()
            case Fetch():
                self._acceptor.handle_fetch(message)
            case Promise():
                self._election.handle_promise(message)
            case Suffix():
                self._election.handle_suffix(message)
            case SnapshotOffer() if self._proposed(message.term):
                if self._follower.take_snapshot(message.meta):
                    self._election.snapshot_taken()
            case _:
                self._state.drop("stale_suffix")
        self._stop_if_removed()

    def snapshot_sent(self, replica: ReplicaId, meta: SnapshotMeta | None, *, ok: bool) -> None:
        super().snapshot_sent(replica, meta, ok=ok)
        self._acceptor.snapshot_sent(replica, ok=ok)

    def cannot_store(self) -> None:
        self._election.cannot_store()

    def _role_changed(self) -> None:
        self._acceptor.role_changed()
        super()._role_changed()
