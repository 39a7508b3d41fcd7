"""Start a replica from the state that was recovered from disk.

The state machine first loads the newest snapshot. Then the consensus core is created from the log. The replica does
nothing until both steps are complete. An intact replica also deletes the snapshot files that its log does not record.

If the snapshot is corrupt, the replica is durably marked *forgetful*, meaning that it has lost entries and must not
vote until a leader has resynchronized it (W7 forgetful-replicas). It then starts with only its term and vote. If the
snapshot or log is unusable for any other reason, this replica does not run, but the node's other replicas do.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Core, GroupId, SnapshotMeta
from paramserver.consensus.runtime.disk import without_log
from paramserver.consensus.runtime.machine import MachineHost, Unreadable
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager
from paramserver.consensus.storage.interface import GroupAppend, RecoveredGroup

_log = logging.getLogger(__name__)


class ReplicaStartup:
    """The startup sequence of one replica.

    The constructor takes these callbacks:

    * `restored` is called with the snapshot's index after the state machine has loaded it.
    * `run` is called with the core and the snapshot when the replica is ready to run.
    * `cannot_run` is called with the reason if the replica cannot start.
    """

    __slots__ = (
        "_group",
        "_machine",
        "_make_core",
        "_on_cannot_run",
        "_on_restored",
        "_on_run",
        "_recovered",
        "_services",
        "_started",
    )

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        machine: MachineHost,
        make_core: Callable[[RecoveredGroup | None], Core],
        recovered: RecoveredGroup | None,
        restored: Callable[[int], None],
        run: Callable[[Core, SnapshotMeta | None], SnapshotManager],
        cannot_run: Callable[[str], None],
    ) -> None:
        self._services = services
        self._group = group
        self._machine = machine
        self._make_core = make_core
        self._recovered = recovered
        self._on_restored = restored
        self._on_run = run
        self._on_cannot_run = cannot_run
        self._started = False

    def begin(self) -> None:
        """Start the replica. Repeated calls have no effect."""
        if self._started:
            return
        self._started = True
        snapshot = self._recovered.snapshot if self._recovered is not None else None
        if snapshot is None:
            self._delete_unrecorded_snapshots("")
            # An earlier run may have marked this replica's state on disk as incorrect. Without a snapshot, the state is
            # recomputed from the log, so that mark no longer applies. Remove it.
            snapshots = self._run(None)
            if snapshots is not None:
                snapshots.rebuild.recorded()
            return
        meta, store = snapshot, self._services.store

        def restore() -> Unreadable | str | None:
            """Load the snapshot, and return None on success.

            Returns `Unreadable` if loading fails. If a mark on disk says that the state is incorrect, the snapshot is
            not loaded, and the mark's reason is returned.
            """
            reason = store.distrusted(self._group)
            if reason:
                self._machine.begin_at(meta)
                return reason
            unreadable = self._machine.restore(store, meta)
            if unreadable is None:
                self._delete_unrecorded_snapshots(meta.snapshot_id)
            return unreadable

        self._services.run(self._services.apply_thread, restore, lambda wrong: self._was_restored(meta, wrong))

    def _delete_unrecorded_snapshots(self, recorded_snapshot_id: str) -> None:
        """Free the space of snapshots whose record never became durable, which a new snapshot may need.

        A damaged log may have lost such a record, so its files stay until a leader has resynchronized the replica.
        """
        recovered = self._recovered
        if recovered is not None and not (recovered.forgetful or recovered.damage):
            self._services.store.delete_unrecorded(self._group, recorded_snapshot_id)

    def _was_restored(self, meta: SnapshotMeta, unreadable: Unreadable | str | None) -> None:
        if isinstance(unreadable, str):
            snapshots = self._run(meta)
            if snapshots is not None:
                snapshots.rebuild.begin_without_state(unreadable, meta)
            return
        if unreadable is None:
            self._on_restored(meta.index)
            self._run(meta)
            return
        problem = f"snapshot {meta.snapshot_id} of group {self._group} can't be used: {unreadable.problem}"
        if unreadable.damaged and self._recovered is not None:
            self._forget(without_log(self._recovered, damage=problem))
        else:
            self._on_cannot_run(problem)

    def _forget(self, left: RecoveredGroup) -> None:
        """Durably mark the replica as forgetful, and then start it with only its term and vote (W7 forgetful-replicas).

        The entries that the corrupt snapshot covered are lost, so the replica must get all its data from the leader.
        """
        _log.error("group %d will be resynchronized from its leader: %s", self._group, left.damage)

        def durable() -> None:
            with self._services.event_scope() as running:
                if running:
                    self._recovered = left
                    self._run(None)

        self._services.share.submit(GroupAppend(group=self._group, forget=True), durable)

    def _run(self, snapshot: SnapshotMeta | None) -> SnapshotManager | None:
        try:
            core = self._make_core(self._recovered)
        except InvariantViolated as error:
            self._on_cannot_run(f"log of group {self._group} can't be used: {error}")
            return None
        self._recovered = None
        return self._on_run(core, snapshot)
