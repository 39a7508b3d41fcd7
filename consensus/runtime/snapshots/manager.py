"""Coordinate the writing, sending, receiving and installing of one replica's snapshots.

The manager tracks the newest durable snapshot, validates incoming snapshot messages, and deletes old files. It offers
each received snapshot to the consensus core. If the core accepts it, the snapshot is recorded in the log and then
loaded into the state machine. If the replica's state is *distrusted* (known to be incorrect), the snapshot goes to
`StateRebuild` instead.

Invariants:

* No file is deleted while it is being read, or while a snapshot is about to be recorded in the log.
* If a snapshot has been recorded but cannot be loaded, the node exits, because neither the old nor the new state is
  available.
* A distrusted state is never sent to a peer.

All methods run on the event loop thread, inside `NodeRuntime.event_scope`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from paramserver.consensus.core.configuration import members_of, next_replica_of
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import (
    Configuration,
    Core,
    GroupId,
    NodeId,
    ReplicaId,
    Role,
    SnapshotMeta,
    SnapshotOffer,
)
from paramserver.consensus.runtime.machine import Backlog, MachineHost, Unreadable
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from paramserver.consensus.runtime.snapshots.rebuild import StateRebuild
from paramserver.consensus.runtime.snapshots.receiver import SnapshotReceiver
from paramserver.consensus.runtime.snapshots.sender import SnapshotSender
from paramserver.consensus.runtime.snapshots.writer import SnapshotWriter
from paramserver.consensus.storage.errors import SnapshotDamaged, UnknownFormat
from paramserver.consensus.transport.interface import SnapshotAnswer, SnapshotChunk, SnapshotRequest, TransportMessage

_log = logging.getLogger(__name__)


class SnapshotManager:
    """The snapshot operations of one running replica.

    The constructor takes these callbacks:

    * `fit` is called when the state becomes distrusted or trusted again.
    * `restored` is called with the snapshot's index after a snapshot has replaced the state.
    * `resume` is called to continue applying postponed entries.
    """

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        replica: ReplicaId,
        core: Core,
        machine: MachineHost,
        backlog: Backlog,
        newest: SnapshotMeta | None,
        configuration: Callable[[], Configuration],
        send: Callable[[TransportMessage], None],
        node_of: Callable[[ReplicaId], NodeId],
        fit: Callable[[], None],
        restored: Callable[[int], None],
        resume: Callable[[], None],
    ) -> None:
        self._services = services
        self._group = group
        self._replica = replica
        self._core = core
        self._machine = machine
        self._backlog = backlog
        self._configuration = configuration
        self._send = send
        self._on_restored = restored
        self.newest = newest
        """The newest snapshot whose log record is durable."""
        self._installing = 0
        self._refreshed: set[ReplicaId] = set()
        """The peers whose transfers are waiting for a fresh snapshot."""
        self.sender = SnapshotSender(
            services,
            group=group,
            replica=replica,
            core=core,
            newest=lambda: None if self.distrusted else self.newest,
            send=send,
            has_backlog=lambda peer: services.has_backlog(node_of(peer)),
            want_new=self.want,
            refresh=self._refresh,
            idle=self._tidy,
        )
        self.writer = SnapshotWriter(
            services,
            group=group,
            core=core,
            machine=machine,
            kept_for=self._needed_from,
            recorded=self._recorded,
            resume=resume,
            newest_bytes=newest.size_bytes if newest is not None else 0,
        )
        self.receiver = SnapshotReceiver(services, group=group, replica=replica, answer=self._answer, offer=self._offer)
        self.rebuild = StateRebuild(
            services,
            group=group,
            replica=replica,
            core=core,
            machine=machine,
            writer=self.writer,
            send=send,
            fit=fit,
            restored=restored,
            resume=resume,
            handed_out=newest.index if newest is not None else 0,
        )

    @property
    def distrusted(self) -> str:
        """The reason why this replica's state is considered incorrect, or an empty string."""
        return self.rebuild.reason

    @property
    def active(self) -> bool:
        """Whether any snapshot operation is in progress and needs ticks."""
        return self.sender.active or self.receiver.active or self.writer.active or bool(self.rebuild.reason)

    @property
    def installing(self) -> bool:
        return self._installing > 0

    @property
    def transferring(self) -> bool:
        """Whether a snapshot is being sent, received or installed."""
        return self.sender.active or self.receiver.active or self.installing

    def tick(self, now_ms: int) -> None:
        self.sender.tick(now_ms)
        self.receiver.tick(now_ms)
        self.writer.tick(now_ms)
        within_ms = self._services.options.rebuild_ask_ms
        self.rebuild.tick(now_ms, receiving=self.receiver.moves(now_ms, within_ms=within_ms))

    def stop(self) -> None:
        self.receiver.stop()
        self.writer.stop()

    # --- requests from `GroupHandle` ----------------------------------------------------------------------------------

    def want(self, reason: SnapshotReason) -> None:
        """Write a snapshot as soon as no other group of the node is writing one."""
        self.writer.want(reason)

    def hold(self, *, held: bool) -> None:
        """See `GroupHandle.hold_snapshots`."""
        self.sender.hold(held=held)
        self.writer.releases_log = not held

    def distrust(self, reason: str) -> None:
        """See `GroupHandle.distrust`."""
        self.rebuild.begin(reason)
        self.sender.give_up()

    # --- choosing between the log and a snapshot ----------------------------------------------------------------------

    def compact(self, index: int, *, urgent: bool) -> None:
        """Work towards releasing the log up to `index`, because the node needs its space. Repeating this is safe.

        Unless the need is `urgent`, entries stay in the log while a peer is catching up from them.
        """
        status, newest = self._core.status(), self.newest
        if self._installing or self.distrusted or not self.writer.releases_log or status.applied_index < index:
            return
        with self._services.event_scope():
            if newest is None or newest.index < index:
                self.writer.want(SnapshotReason.SPACE_NEEDED, urgent=urgent)
            elif urgent or (self._needed_from() or index + 1) > index:
                self.writer.release_log(newest, index + 1)
                self.sender.abandon_before(index)

    def shorten_catch_up(self, lag_bytes: int) -> None:
        """Write a snapshot if a peer that lacks this much log would catch up sooner from it."""
        if lag_bytes > self._replay_bytes_max() and self.writer.releases_log and not self.sender.active:
            if self._core.status().applied_index > (self.newest.index if self.newest else 0):
                self.want(SnapshotReason.LONG_CATCH_UP)

    def _replay_bytes_max(self) -> int:
        return 2 * self.writer.state_bytes + 2 * self._services.options.burst_bytes

    def _refresh(self, replica: ReplicaId) -> bool:
        """Return whether the peer should wait for a fresh snapshot, instead of getting an old one and a long log."""
        if replica not in self._refreshed and self.newest is not None:
            if self._core.bytes_above(self.newest.index) > self._replay_bytes_max() // 2:
                self._refreshed.add(replica)
                self.want(SnapshotReason.TOO_OLD_TO_SEND)
        if not self.writer.pending:
            self._refreshed.discard(replica)
        return replica in self._refreshed

    def _needed_from(self) -> int | None:
        """Return the lowest index that a peer needs after its transfer, or is better served by than by a snapshot."""
        core, first = self._core, self._core.status().first_index
        bytes_max = self._services.options.keep_transfer_multiple * self.writer.state_bytes
        following = [index + 1 for index in core.positions().values() if core.bytes_above(index) < bytes_max]
        needed = [index for index in following if index >= first]
        return min(filter(None, (*needed, self.sender.kept_for())), default=None)

    # --- messages from peers ------------------------------------------------------------------------------------------

    def handle_answer(self, answer: SnapshotAnswer) -> None:
        if answer.to == self._replica and answer.term <= self._core.status().term:
            self.sender.handle_answer(answer)

    def handle_request(self, request: SnapshotRequest) -> None:
        status = self._core.status()
        expected = status.role is Role.LEADER and request.term == status.term and request.sender in status.match
        if expected and not self.distrusted:
            self.sender.handle_request(request.sender, request.index)
        else:
            self._services.dropped["snapshot_request_unexpected"] += 1

    def handle_chunk(self, message: SnapshotChunk) -> None:
        status, configuration = self._core.status(), self._configuration()
        known = members_of(configuration)
        # The sender may be missing from this replica's configuration. If the sender's ID was assigned after that
        # configuration, it may be a leader that joined recently, so accept the chunk. A missing sender with an older ID
        # is not a member.
        stranger = message.sender not in known and message.sender < next_replica_of(configuration)
        if message.to != self._replica or message.sender == self._replica or stranger:
            self._services.dropped["snapshot_chunk_from_stranger"] += 1
            return
        if message.term != status.term or status.leader not in (0, message.sender):
            # The sender is either an old leader, or a new leader that this replica does not know yet. Dropping the
            # chunk is safe. A new leader resends the chunk, and by then this replica will have received that leader's
            # heartbeat.
            self._services.dropped["snapshot_chunk_of_another_term"] += 1
            return
        if self.rebuild.has_arrived:
            self._services.dropped["snapshot_chunk_not_now"] += 1
            return
        if status.commit_index >= message.meta.index and not self.rebuild.wants(message.meta):
            self._say_held(message, installed=not self._installing)
            return
        if self._installing and self._services.writer.stalled:
            # No file is deleted until the log has recorded the previous snapshot, so more would fill the volume.
            self._services.dropped["snapshot_chunk_not_now"] += 1
            return
        self.receiver.handle_chunk(message, term=status.term)

    def _answer(self, answer: SnapshotAnswer) -> None:
        self._send(answer)
        if answer.refused:
            self._core.cannot_store()

    def _offer(self, meta: SnapshotMeta, chunk: SnapshotChunk) -> None:
        """Handle a completely received snapshot. `chunk` is its last chunk."""
        offer = SnapshotOffer(
            sender=chunk.sender, to=self._replica, term=chunk.term, incarnation=chunk.incarnation, meta=meta
        )
        if not self.rebuild.wants(meta):
            self._core.step(offer)  # The core responds to the leader once the snapshot's record is durable.
        elif self.rebuild.arrived(offer):
            # The snapshot only replaces an incorrect state, and this replica's log is complete. The sender therefore
            # does not need to keep anything for this replica while the snapshot loads.
            self._say_held(chunk, installed=True)

    def _say_held(self, chunk: SnapshotChunk, *, installed: bool) -> None:
        """Tell the sender that this replica needs no more chunks of the snapshot.

        Until `installed` is true, the sender keeps the snapshot file and the later log entries, because this replica
        may still need them.
        """
        answer = SnapshotAnswer(
            sender=self._replica,
            to=chunk.sender,
            term=self._core.status().term,
            incarnation=self._services.incarnation,
            snapshot_id=chunk.meta.snapshot_id,
            next_offset=chunk.meta.size_bytes,
            installed=installed,
            index=chunk.meta.index,
        )
        self._send(answer)

    # --- installing a snapshot that the core has accepted -------------------------------------------------------------

    def install(self) -> None:
        """Note that a received snapshot is being recorded in the log. `load` is called when the record is durable."""
        self._installing += 1

    def load(self, meta: SnapshotMeta) -> None:
        """Load a received snapshot into the state machine, after its log record has become durable."""
        store = self._services.store
        self.writer.cancel()

        def loaded(unreadable: Unreadable | None) -> None:
            if unreadable is not None:
                # The file was valid when it was received. Now neither the old nor the new state is available.
                raise InvariantViolated(
                    f"group {self._group}: snapshot {meta.snapshot_id} can't be installed: {unreadable.problem}"
                )
            self._installing -= 1
            self._backlog.reached(meta.index)
            self.newest = meta
            self._core.installed(meta)
            self.writer.restored(meta)
            self._services.writer.release(self._group, meta.index + 1)
            self.rebuild.replaced(meta)
            self._on_restored(meta.index)
            self._tidy()

        self._services.run(self._services.apply_thread, lambda: self._machine.restore(store, meta), loaded)

    # --- deleting old snapshots ---------------------------------------------------------------------------------------

    def _recorded(self, meta: SnapshotMeta) -> None:
        """Handle a locally written snapshot whose file and log record are both durable."""
        self.newest = meta
        self._services.recovered.snapshot_stored(self._group)
        self._tidy()

    def _tidy(self) -> None:
        """Delete older snapshots that are not being transferred, unless one is being written or installed."""
        if self._installing or self.writer.active or self.newest is None:
            return
        keep, store = self.newest.snapshot_id, self._services.store
        in_transfer = self.sender.snapshot_ids() | self.receiver.snapshot_ids()

        def delete() -> str:
            try:
                store.delete_older(self._group, keep, in_transfer)
            except (SnapshotDamaged, UnknownFormat) as error:
                return str(error)
            return ""

        self._services.run(FILES_THREAD, delete, self._tidied)

    def _tidied(self, problem: str) -> None:
        if problem:
            # The newest file is unreadable, but the state in memory is correct, so write another snapshot.
            self._services.dropped["snapshot_unreadable"] += 1
            _log.error(
                "group %d: the newest snapshot is unreadable, so a new one will be written: %s", self._group, problem
            )
            self.want(SnapshotReason.UNREADABLE)
