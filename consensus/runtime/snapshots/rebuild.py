"""Replace a replica's incorrect state with a snapshot from its leader (D1 compared-digests).

A state is *distrusted* when its digest (a hash that the replicas compare) shows that it has diverged from the other
replicas. The replica's log is still correct. The rebuild has these steps:

1. The replica stops applying entries. It writes a mark to disk, so that the state remains distrusted after a restart.
2. If the replica is the leader, it transfers leadership. Afterwards, it runs for election only if the group cannot
   elect a leader without this replica's log (X4 sound-log-is-usable).
3. It asks the leader for a snapshot at or after its own applied index. It accepts that snapshot even though its own log
is complete.
4. It loads the snapshot, and applies the later entries from its own log.

Invariants:

* The replica keeps voting, appending and acknowledging throughout.
* Nothing is served from the incorrect state. The group's listener enforces this.
* The mark is removed only after the log record of the new snapshot is durable, so that a restart can never restore the
  incorrect state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from paramserver.consensus.core.errors import NotLeader, TransferRefused
from paramserver.consensus.core.interface import Core, GroupId, ReplicaId, Role, SnapshotMeta, SnapshotOffer
from paramserver.consensus.runtime.machine import MachineHost, Unreadable
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.writer import SnapshotWriter
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.transport.interface import SnapshotRequest

_log = logging.getLogger(__name__)


class StateRebuild:
    """The rebuild of one replica's state.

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
        writer: SnapshotWriter,
        send: Callable[[SnapshotRequest], None],
        fit: Callable[[], None],
        restored: Callable[[int], None],
        resume: Callable[[], None],
        handed_out: int,
    ) -> None:
        self._services = services
        self._group = group
        self._replica = replica
        self._core = core
        self._machine = machine
        self._writer = writer
        self._send = send
        self._on_fit = fit
        self._on_restored = restored
        self._resume = resume
        self.reason = ""
        """The reason why the state is distrusted, or an empty string."""
        self._at_least: int | None = None
        """The minimum index of an acceptable snapshot, or None until the apply thread has reported where it stopped."""
        self._asked_ms: int | None = None
        self._arrived: SnapshotMeta | None = None
        """A received snapshot that is waiting to be loaded.

        It is loaded once the consensus core has delivered the committed entries up to the snapshot's index.
        """
        self._loading = False
        self._handed_out = handed_out

    # --- starting ---------------------------------------------------------------------------------------------------

    def begin(self, reason: str) -> None:
        """Start a rebuild, unless one is in progress."""
        if self.reason:
            return
        self._doubt(reason)
        self._services.run(self._services.apply_thread, self._machine.hold, self._stopped_at)

    def begin_without_state(self, reason: str, snapshot: SnapshotMeta) -> None:
        """Resume a rebuild after a restart that found the mark on disk. Applying must already be suspended."""
        self._doubt(reason)
        self._stopped_at(snapshot.index)

    def _doubt(self, reason: str) -> None:
        self.reason = reason
        _log.error("group %d: this replica neither leads nor serves until it is rebuilt: %s", self._group, reason)
        self._services.dropped["states_distrusted"] += 1
        self._writer.cancel()
        store = self._services.store

        def mark() -> None:
            try:
                store.distrust(self._group, reason)
            except StorageFull:
                _log.error(
                    "group %d: the disk is full, so a restart will forget that the state is incorrect", self._group
                )

        self._services.threads.run(FILES_THREAD, mark, lambda _: None)
        self._on_fit()

    def _stopped_at(self, index: int) -> None:
        self._at_least = index

    # --- waiting for a snapshot -------------------------------------------------------------------------------------

    def handed_out(self, index: int) -> None:
        """Note that the core has delivered the committed entries up to `index` for applying."""
        self._handed_out = index
        self._load_when_possible()

    def wants(self, meta: SnapshotMeta) -> bool:
        """Return whether the rebuild needs this snapshot, regardless of which entries the log already has."""
        return bool(self.reason) and self._arrived is None and meta.index >= (self._at_least or 0)

    @property
    def has_arrived(self) -> bool:
        """Whether a received snapshot is waiting to be loaded."""
        return self._arrived is not None

    def tick(self, now_ms: int, *, receiving: bool) -> None:
        """Periodically ask the leader for a snapshot, unless `receiving` shows that a transfer is making progress.

        An interrupted transfer must be requested again. This replica's log is complete, so the leader cannot otherwise
        tell that it needs a snapshot.
        """
        if not self.reason or self._at_least is None:
            return
        status = self._core.status()
        if status.role is Role.LEADER:
            self._hand_over()
            return
        late = self._asked_ms is None or now_ms - self._asked_ms >= self._services.options.rebuild_ask_ms
        if self._arrived is not None or receiving or not status.leader or not late:
            return
        self._asked_ms = now_ms
        self._send(
            SnapshotRequest(
                sender=self._replica,
                to=status.leader,
                term=status.term,
                incarnation=self._services.incarnation,
                index=self._at_least,
            )
        )

    def _hand_over(self) -> None:
        """Transfer leadership to any eligible voter, trying the most up-to-date voter first.

        The core already transfers leadership when the disk stalls, but not if the other replicas need this one for a
        quorum. A distrusted replica still votes, so it can give up leadership even if they need it.
        """
        status = self._core.status()
        if status.transferee:
            return
        for peer in sorted(status.match, key=lambda peer: -status.match[peer]):
            try:
                self._core.transfer(peer)
                return
            except NotLeader, TransferRefused:
                continue

    # --- loading the new state --------------------------------------------------------------------------------------

    def arrived(self, offer: SnapshotOffer) -> bool:
        """Handle a completely received snapshot that `wants` accepted. Return whether this object will load it."""
        before, meta = self._core.status(), offer.meta
        self._core.step(offer)
        after = self._core.status()
        if before.commit_index < meta.index <= after.snapshot_index:
            # The snapshot is ahead of the log, so the core installs it as it would for any lagging follower. `replaced`
            # is called afterwards.
            return False
        if after.commit_index < meta.index:
            # The core rejected the snapshot because the leader has changed. `tick` will request another one.
            return False
        self._arrived = meta
        self._load_when_possible()
        return self.has_arrived

    def _load_when_possible(self) -> None:
        meta, store = self._arrived, self._services.store
        if meta is None or self._loading or self._handed_out < meta.index:
            return
        self._loading = True
        self._services.run(
            self._services.apply_thread,
            lambda: self._machine.restore(store, meta),
            lambda unreadable: self._loaded(meta, unreadable),
        )

    def _loaded(self, meta: SnapshotMeta, unreadable: Unreadable | None) -> None:
        self._loading = False
        self._arrived = None
        if unreadable is not None:
            self._services.dropped["snapshot_unreadable"] += 1
            _log.error("group %d: snapshot %s can't be used: %s", self._group, meta.snapshot_id, unreadable.problem)
            return
        self._core.applied(meta.index)
        self._writer.restored(meta)
        self._writer.record(meta, self.recorded)
        self._end()
        self._on_restored(meta.index)
        self._resume()

    def replaced(self, meta: SnapshotMeta) -> None:
        """Handle a snapshot that the core installed. Its log record is durable, and the state machine has loaded it."""
        self._handed_out = max(self._handed_out, meta.index)
        if self.reason and self._at_least is not None:
            # While `_at_least` is None, applying has not been suspended yet. A snapshot that was loaded before the
            # suspension cannot end the rebuild.
            self._arrived = None
            self._end()
            self.recorded()

    def recorded(self) -> None:
        """Remove the mark from disk. Call this only when a restart can no longer restore the incorrect state."""
        store = self._services.store
        self._services.threads.run(FILES_THREAD, lambda: store.trust(self._group), lambda _: None)

    def _end(self) -> None:
        _log.warning("group %d: this replica is rebuilt, and can lead and serve again", self._group)
        self.reason, self._at_least, self._asked_ms = "", None, None
        self._on_fit()
