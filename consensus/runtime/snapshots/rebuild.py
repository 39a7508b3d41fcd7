"""A replica whose state was found wrong gets the state of another replica (D1 compared-digests).

Owns the reason, and the steps:

1. Nothing more is applied, and a mark on the disk tells the same after a restart.
2. The replica hands over leadership. It campaigns only if the group needs its log (X4 sound-log-is-usable).
3. It asks its leader for a snapshot that goes at least as far as the wrong state, and takes it although its log lacks
   nothing.
4. It loads the snapshot, and applies the entries after it from its own log, which is sound.

Invariants: the replica votes, appends and acknowledges all the time; until the new state is loaded, nothing is served
from the wrong one (the listener sees to that); the mark is removed only when the record of the new snapshot is durable,
so that the wrong state can never come back. Must not know: how states are compared, what they contain.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from paramserver.consensus.core.errors import NotLeader, TransferRefused
from paramserver.consensus.core.interface import Core, GroupId, ReplicaId, Role, SnapshotMeta, SnapshotOffer
from paramserver.consensus.runtime.interface import APPLY_THREAD
from paramserver.consensus.runtime.machine import MachineHost, Unreadable
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.writer import SnapshotWriter
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.transport.interface import SnapshotRequest

_log = logging.getLogger(__name__)


class StateRebuild:
    """Replaces the state of one replica. `fit`: whether its state is to be trusted changed; `restored`: its state was
    replaced by the one at that index; `resume`: apply the entries that wait."""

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
        """Why the state is not to be trusted; empty when it is."""
        self._at_least: int | None = None
        """The index up to which the new state must go; None until it is known."""
        self._asked_ms: int | None = None
        self._arrived: SnapshotMeta | None = None
        """A received snapshot that is loaded as soon as the core has handed out the entries up to its index."""
        self._loading = False
        self._handed_out = handed_out

    @property
    def active(self) -> bool:
        return bool(self.reason)

    # --- beginning --------------------------------------------------------------------------------------------------

    def begin(self, reason: str) -> None:
        """The state was found wrong."""
        if self.reason:
            return
        self._doubt(reason)
        self._services.run(APPLY_THREAD, self._machine.hold, self._stopped_at)

    def begin_without_state(self, reason: str, snapshot: SnapshotMeta) -> None:
        """The replica starts, and finds the mark from before. The state machine applies nothing already."""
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
                _log.error("group %d: no space to note that; a restart would not know", self._group)

        self._services.threads.run(FILES_THREAD, mark, lambda _: None)
        self._on_fit()

    def _stopped_at(self, index: int) -> None:
        self._at_least = index

    # --- while it lasts ---------------------------------------------------------------------------------------------

    def handed_out(self, index: int) -> None:
        """The core handed out entries up to there; they wait for the new state."""
        self._handed_out = index
        self._load_when_possible()

    def wants(self, meta: SnapshotMeta) -> bool:
        """Whether that snapshot is needed here, although the log holds all entries that it covers."""
        return bool(self.reason) and self._arrived is None and meta.index >= (self._at_least or 0)

    @property
    def has_arrived(self) -> bool:
        """Whether a received snapshot waits to be loaded."""
        return self._arrived is not None

    def tick(self, now_ms: int, *, receiving: bool) -> None:
        """Ask for a snapshot until one arrives. `receiving`: one is being received, and makes progress. An interrupted
        one must be asked for again: the log lacks nothing, so the leader does not know that the snapshot is needed."""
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
        """Hand leadership to any voter that takes it. What the core does by itself for a stalled disk is not enough: it
        keeps a leader without which the group has no quorum, but this replica goes on voting."""
        status = self._core.status()
        if status.transferee:
            return
        for peer in sorted(status.match, key=lambda peer: -status.match[peer]):
            try:
                self._core.transfer(peer)
                return
            except (NotLeader, TransferRefused):
                continue

    # --- the new state ----------------------------------------------------------------------------------------------

    def arrived(self, offer: SnapshotOffer) -> bool:
        """A snapshot that `wants` accepted was received as a whole. True if it waits to be loaded now."""
        before, meta = self._core.status(), offer.meta
        self._core.step(offer)
        after = self._core.status()
        if before.commit_index < meta.index <= after.snapshot_index:
            return False  # The log ends before it, so the core has it installed, and `replaced` is called then.
        if after.commit_index < meta.index:
            return False  # The core refused it because the leader changed meanwhile. `tick` asks for one again.
        self._arrived = meta
        self._load_when_possible()
        return self.has_arrived

    def _load_when_possible(self) -> None:
        meta, store = self._arrived, self._services.store
        if meta is None or self._loading or self._handed_out < meta.index:
            return
        self._loading = True
        self._services.run(
            APPLY_THREAD, lambda: self._machine.restore(store, meta), lambda unreadable: self._loaded(meta, unreadable)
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
        """The core had a snapshot installed: its record is durable, and the state machine has loaded it."""
        self._handed_out = max(self._handed_out, meta.index)
        if self.reason and self._at_least is not None:
            # If `_at_least` is not known yet, the state machine was told to stop only after it loaded that snapshot.
            self._arrived = None
            self._end()
            self.recorded()

    def recorded(self) -> None:
        """The record of a newer snapshot is durable, so the wrong state can't come back: remove the mark."""
        store = self._services.store
        self._services.threads.run(FILES_THREAD, lambda: store.trust(self._group), lambda _: None)

    def _end(self) -> None:
        _log.warning("group %d: this replica is rebuilt, and takes part in full again", self._group)
        self.reason, self._at_least, self._asked_ms = "", None, None
        self._on_fit()
