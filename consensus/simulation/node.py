"""Simulates one server process, which runs the real runtime, log and snapshot code on an in-memory disk.

`SimulatedNode` holds the faults and the checks. A subclass defines the process: `BareNode` runs only the runtime, and
`paramserver.lab.simulation.node.ServerNode` runs a complete server.

A storage failure stops the process, as it would stop a real server. Any other exception is a bug and ends the
simulation.
"""

from __future__ import annotations

import random
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId, Randomness, ReplicaId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.interface import (
    DeleteOutcome,
    ReplicaDeleted,
    StateMachine,
)
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.simulation.claims import Claims
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.errors import Misused
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.roster import GroupSpec, Roster
from paramserver.consensus.simulation.safety_monitor import DurableLog
from paramserver.consensus.simulation.schedule import Scheduler, stream
from paramserver.consensus.simulation.threads import FLUSH_BYTES_MAX, SimulatedLogWriter, SimulatedThreads
from paramserver.consensus.simulation.trace import Trace
from paramserver.consensus.simulation.witness import Witness, WitnessedMachine
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.consensus.storage.interface import GroupAppend, Recovery
from paramserver.consensus.storage.memory import FaultPlan, PowerLost
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.consensus.transport.interface import Transport

DIRECTORY = "/data"
CLUSTER = b"simulated-------"
"""The cluster id, which must be 16 bytes long."""


@dataclass(frozen=True, slots=True)
class SimulationContext:
    """The objects and options that all nodes of a simulation share."""

    seed: int
    scheduler: Scheduler
    network: Network
    trace: Trace
    claims: Claims
    witnesses: Mapping[GroupId, Witness]
    roster: Roster
    groups: tuple[GroupSpec, ...]
    runtime_options: RuntimeOptions
    wal_options: WalOptions
    snapshot_chunk_bytes: int
    replicated: bool = False
    """Whether the nodes run with durability `replicated`."""


class Owner(Protocol):
    """The callbacks through which a node reports to its cluster."""

    def running(self, node: SimulatedNode) -> None:
        """Called at each start, before the first event."""

    def recovered(self, node: SimulatedNode, recovery: Recovery) -> None: ...

    def stopped(self, node: SimulatedNode, reason: str) -> None:
        """Called when the process exits, while its groups can still be read."""

    def after_event(self, node: SimulatedNode) -> None: ...


class SimulatedNode(SimulatedHost):
    def __init__(self, node: NodeId, context: SimulationContext, owner: Owner, disk: DiskLimits) -> None:
        source = stream(context.seed, f"node {node}")
        super().__init__(node, context.scheduler, context.network, context.trace, disk, source)
        self.machines: dict[GroupId, WitnessedMachine] = {}
        self.durable: dict[GroupId, DurableLog] = {}
        self.read_back = 0
        """The number of entries read back from the log on disk. The cluster adds it to its counters and resets it.
        """
        self.wipes = 0
        """The number of times that the node's disk was wiped."""
        self.damaged = ""
        """A description of disk corruption that may affect any replica on this node, or "" if there is none."""
        self.is_retired = False
        """Whether the node was removed from the cluster, so that its process may exit even after healing."""
        self._context = context
        self._owner = owner
        self._runtime: NodeRuntime | None = None

    @property
    def handles(self) -> Mapping[GroupId, GroupHandle]:
        return {} if self._runtime is None else self._runtime.groups

    @property
    def has_added_replicas(self) -> bool:
        """Whether the process runs, and has added the replicas that it found on its disk."""
        return self.running

    @property
    def needs_all_peers(self) -> bool:
        """Whether the node cannot start its replicas while any other node is down."""
        return False

    def check_recovered(self) -> None:
        """Mark corrupted replicas as recovered once they run and are no longer forgetful.

        A forgetful replica may have lost acknowledged entries. It does not count towards quorums until it is
        resynchronized.
        """
        impaired = self._context.roster.impaired
        for group, handle in self.handles.items():
            if (group, handle.replica) in impaired and handle.core is not None:
                status = handle.core.status()
                if not status.forgetful and not status.removed:
                    del impaired[group, handle.replica]
                    self._context.trace.add(self._name, f"replica {handle.replica} of group {group} is whole")

    def beyond_repair(self, group: GroupId) -> bool:
        """Return whether this node's replica of the group is permanently unable to run."""
        if not self.has_added_replicas:
            return bool(self.damaged)
        if not self._context.roster.hosted(self.node, group):
            return False
        handle = self.handles.get(group)
        return handle is None or bool(handle.problem)

    @property
    def needs_an_empty_disk(self) -> bool:
        """Whether a replica cannot run because of corruption that may affect the entire disk."""
        return bool(self.damaged) and any(map(self.beyond_repair, self._context.roster.groups))

    def want_snapshots(self) -> None:
        for handle in self.handles.values():
            handle.want_snapshot()

    # --- events -----------------------------------------------------------------------------------------------------

    @property
    def runtime(self) -> NodeRuntime:
        """The runtime of the running process."""
        if self._runtime is None:
            raise Misused(f"node {self.node} is not running")
        return self._runtime

    def _after_event(self) -> None:
        self._owner.after_event(self)

    def _guarded(self, action: Callable[[], None]) -> None:
        try:
            action()
        except PowerLost as lost:
            self.power_cut(str(lost))
        except StorageFailed as failure:
            self.kill(f"ends by itself: {failure}")

    # --- startup ---

    def start(self) -> None:
        """Start the process from the contents of its disk. If startup fails, the process stays down."""
        if self._runtime is not None:
            return
        self._context.trace.add(self._name, f"starts life {self.life}")
        before = self.filesystem.faults
        self.filesystem.faults = FaultPlan(capacity_bytes=before.capacity_bytes, copy_on_write=before.copy_on_write)
        try:
            self._start()
        except PowerLost as lost:
            self.power_cut(str(lost))
        except StorageFull as full:
            self.kill(f"can't start: {full}")
        except StorageFailed as failure:
            if self._context.roster.impaired_on(self.node):
                self.damaged = str(failure)
            self.kill(f"can't start: {failure}")

    @abstractmethod
    def _start(self) -> None:
        """Open the data directory, call `_open_runtime`, and start the process."""

    def _open_runtime(self, wal: Wal, recovery: Recovery, transport: Transport) -> NodeRuntime:
        """Create a runtime whose replicas are checked. The node runs from then on."""
        context = self._context
        self._owner.recovered(self, recovery)
        snapshots = SnapshotFiles(self.filesystem, f"{DIRECTORY}/snapshots", chunk_bytes=context.snapshot_chunk_bytes)
        context.trace.add(
            self._name,
            f"recovered incarnation {recovery.incarnation}, {recovery.discarded_tail_bytes} bytes of torn tail, "
            + "; ".join(
                f"g{number} {group.hard_state} {len(group.entries)} entries to "
                f"{group.entries[-1].index if group.entries else 0}{group.damage}"
                for number, group in sorted(recovery.groups.items())
            ),
        )
        profile = self._profile
        disk = self._open_disk()
        self.threads = SimulatedThreads(context.scheduler, self._stream("lanes"), profile, self, disk)
        writer = SimulatedLogWriter(
            wal,
            context.scheduler,
            self._stream("writer"),
            profile,
            self,
            lag_us=lambda: self.disk_lag_us + disk.wait_us(),
            synced=self._synced,
            read_back=self._count_read_back,
            deferred_sync=DeferredSync() if context.replicated else None,
            flush_bytes_max=context.wal_options.flush_bytes_max if disk.bytes_per_s else FLUSH_BYTES_MAX,
        )
        runtime = _WatchedRuntime(
            self,
            context.roster,
            node=self.node,
            recovery=recovery,
            writer=writer,
            snapshots=snapshots,
            threads=self.threads,
            transport=transport,
            clock=self.clock,
            random=self._raft_random,
            options=context.runtime_options,
            cpu_times=lambda: (self.cpu_running_ms, self.cpu_waiting_ms),
        )
        writer.batch_scope = runtime.event_scope
        self._runtime, self.running = runtime, True
        self.damaged = recovery.damage
        return runtime

    def _synced(self, append: GroupAppend) -> None:
        if append.group in self.durable:
            self.durable[append.group].synced(append)

    def _count_read_back(self, entries: int) -> None:
        self.read_back += entries

    def watch_replica(
        self, group: GroupId, replica: ReplicaId, machine: StateMachine, recovery: Recovery | None
    ) -> WitnessedMachine:
        """Start to check a replica, and return the state machine to run. `recovery` is None for a new replica."""
        context = self._context
        found = None if recovery is None else recovery.groups.get(group)
        if recovery is None:
            context.roster.placed(group, replica, self.node)
        elif not notices_damage(recovery, group):
            context.claims.recovered(group, replica, found)
        self.durable[group] = DurableLog(found)
        self.machines[group] = WitnessedMachine(machine, context.witnesses[group], self.node)
        return self.machines[group]

    # --- crashes and pauses ---

    def _stream(self, name: str) -> random.Random:
        return stream(self._context.seed, f"{name} {self.node}.{self.life}")

    def _raft_random(self, group: GroupId) -> Randomness:
        return self._stream(f"raft {group}")

    def _profile(self) -> Profile:
        return self._context.network.profile_of(self.node)

    def kill(self, reason: str) -> None:
        """Kill the process. Peers may see their connections close. Unsynced writes survive in the page cache."""
        self.filesystem.kill()
        self._gone(reason, silent=False)

    def power_cut(self, reason: str) -> None:
        """Cut the machine's power, which loses unsynced writes.

        With durability `replicated`, those writes may include acknowledged entries. The node's replicas then count as
        *impaired* until they have recovered. At most a minority of each group may be impaired. If cutting this node's
        power would exceed that limit, only its process is killed.
        """
        if self._context.replicated:
            if not self._context.roster.may_damage(self.node):
                self.kill(f"{reason} (its machine is spared)")
                return
            self._context.roster.impair(self.node, "its machine stopped")
        torn = self._random.random() < 0.7
        self.filesystem.crash(self._random, torn=torn)
        self._gone(f"{reason} (power cut{', torn' if torn else ''})", silent=True)

    def wipe(self, reason: str) -> None:
        """Stop the machine and replace its disk with an empty disk."""
        self._context.roster.impair(self.node, reason)
        self.filesystem.kill()
        self._gone(reason, silent=True)
        self.wipes += 1
        self.damaged = ""
        self.filesystem = self._empty_disk()

    def _gone(self, reason: str, *, silent: bool) -> None:
        if self.running:
            self._owner.stopped(self, reason)
        self._runtime = None
        self.machines = {}
        self._end_life(reason, silent=silent)

    def heal(self) -> None:
        """End all faults of the disk, the machine and the process, and start it if it is down."""
        self.disk_lag_us = 0
        self.filesystem.faults = FaultPlan()
        self.clock.drift()
        self.resume()
        self.unstall()
        self.start()


class _WatchedRuntime(NodeRuntime):
    """A runtime that reports the replicas that it adds, creates and deletes."""

    def __init__(self, host: SimulatedNode, roster: Roster, *, recovery: Recovery, **arguments: Any) -> None:
        super().__init__(recovery=recovery, **arguments)
        self._host = host
        self._roster = roster
        self._recovery = recovery

    def add_group(self, *, group: GroupId, replica: ReplicaId, machine: StateMachine, **arguments: Any) -> GroupHandle:
        if not isinstance(machine, WitnessedMachine):  # `create_replica` ends with this call.
            machine = self._host.watch_replica(group, replica, machine, self._recovery)
        return super().add_group(group=group, replica=replica, machine=machine, **arguments)

    def create_replica(self, *, group: GroupId, replica: ReplicaId, machine: StateMachine, **arguments: Any) -> None:
        if group not in self.groups and group not in self._creating:  # Otherwise, the runtime rejects the request.
            machine = self._host.watch_replica(group, replica, machine, None)
        super().create_replica(group=group, replica=replica, machine=machine, **arguments)

    def delete_replica(self, group: GroupId, replica: ReplicaId, done: Callable[[DeleteOutcome], None]) -> None:
        def deleted(outcome: DeleteOutcome) -> None:
            if isinstance(outcome, ReplicaDeleted):
                self._roster.deleted(group, replica, self.node)
            done(outcome)

        super().delete_replica(group, replica, deleted)


def notices_damage(recovery: Recovery, group: GroupId) -> bool:
    """Return whether recovery detected that the replica may have lost data."""
    found = recovery.groups.get(group)
    return bool(recovery.damage or (found is not None and (found.damage or found.forgetful or found.hard_state_lost)))
