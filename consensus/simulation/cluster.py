"""Runs a simulated cluster through the three phases of a run. To *heal* a node means to end its faults.

1. The workload (an `Application`) runs while faults are injected.
2. In some runs, only some nodes are healed at first. The healed nodes hold a quorum of every group, so all client
requests must finish within a time limit.
3. All nodes are healed. All replicas must reach the same state.

After every event, the cluster checks the invariants of the node that handled it. A run depends only on its seed and
options.
"""

from __future__ import annotations

import random
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import field
from typing import Any, Protocol

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId, Role
from paramserver.consensus.core.replica.config import RaftConfig
from paramserver.consensus.core.replica.core import ReplicaCore
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.simulation.administrator import Administrator
from paramserver.consensus.simulation.bounds import check_bounds
from paramserver.consensus.simulation.claims import Claims
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.errors import Misused, Violated
from paramserver.consensus.simulation.fault_injector import FaultInjector
from paramserver.consensus.simulation.faults import Fault
from paramserver.consensus.simulation.network import Network, Wire
from paramserver.consensus.simulation.node import Owner, SimulatedNode, SimulationContext
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.requests import Requests
from paramserver.consensus.simulation.roster import GroupSpec, Roster
from paramserver.consensus.simulation.safety_monitor import DurableLog, SafetyMonitor
from paramserver.consensus.simulation.schedule import MS, Scheduler, stream
from paramserver.consensus.simulation.trace import Trace
from paramserver.consensus.simulation.witness import Witness
from paramserver.consensus.storage.interface import Recovery
from paramserver.consensus.storage.options import WalOptions

LOOK_AGAIN_US = 50 * MS
UNLIMITED_BYTES = 1 << 62
REPAIR_AGAIN_US = 200 * MS
START_SPREAD_US = 50 * MS


def small_runtime_options() -> RuntimeOptions:
    """Return limits so low that short runs trigger snapshots, compaction and flow control."""
    return RuntimeOptions(
        raft=RaftConfig(
            append_bytes_max=8 * 1024,
            probe_bytes_max=1024,
            inflight_messages_max=8,
            inflight_bytes_max=32 * 1024,
            persist_bytes_max=16 * 1024,
            committed_bytes_max=16 * 1024,
            uncommitted_bytes_max=128 * 1024,
        ),
        snapshot_log_bytes_min=24 * 1024,
        snapshot_log_multiple=2,
        snapshot_extra_log_bytes=0,
        snapshot_piece_bytes=4 * 1024,
        snapshot_budget_bytes=16 * 1024,
        keep_bytes_max=4 * 1024,
        transfer_keep_bytes_max=64 * 1024,
        keep_transfer_multiple=0,
        chunk_bytes_min=1,
        transfer_resend_ms=40,
    )


def small_wal_options() -> WalOptions:
    return WalOptions(segment_bytes=64 * 1024, reserve_bytes=32 * 1024, flush_bytes_max=64 * 1024)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationOptions:
    """Options of a run, except its faults."""

    load_ms: int = 5000
    """The maximum duration of the first phase, with load and faults. Nodes are healed afterwards."""
    heal_ms_max: int = 20_000
    """The time within which all started work must finish after nodes are healed.

    If nodes are healed in two stages, the limit applies to each stage separately.
    """
    heal_some: bool = True
    """Whether some nodes may be healed before the others."""
    events_max: int = 400_000
    """A run with more events fails, because it is assumed to be in an endless loop."""
    keep_trace: bool = False
    """Whether the report of a successful run also includes the trace."""
    runtime: RuntimeOptions = field(default_factory=small_runtime_options)
    wal: WalOptions = field(default_factory=small_wal_options)
    snapshot_chunk_bytes: int = 1 << 20
    """The size of a snapshot chunk. With a small value, snapshots are sent in many pieces."""
    disks: Mapping[NodeId, DiskLimits] = field(default_factory=dict)
    """The nodes whose disks have a limited rate or capacity."""
    replicated: bool = False
    """Whether to use durability `replicated`, which acknowledges an entry once a majority has written it, before the
    sync. In this mode, the simulator cuts the power of only a minority of machines at a time.
    """


class Application(Protocol):
    """A workload, with its nodes and its final check."""

    def new_node(self, node: NodeId, context: SimulationContext, owner: Owner, disk: DiskLimits) -> SimulatedNode: ...

    def begin(self, cluster: Cluster) -> None: ...

    def running(self, node: SimulatedNode) -> None: ...

    def stopped(self, node: NodeId) -> None: ...

    def crash_clients(self, source: random.Random) -> None:
        """Crash some clients, which then forget their requests."""

    def heal(self) -> None:
        """Stop causing faults, finish the started work, and send a few more requests to show that the cluster works.

        This may be called twice, because nodes may be healed in two stages.
        """

    def done(self) -> bool:
        """Return whether all started work has finished."""

    def waits_for(self) -> str:
        """Describe the unfinished work, for a failure message."""

    def digest(self, machine: StateMachine) -> bytes:
        """Return a digest that is equal for equal states."""

    def check(self) -> None:
        """Raise `Violated` when a promise to a client was broken. Called at the end, when all replicas are equal."""

    def acknowledged(self) -> int: ...

    def operations_checked(self) -> int:
        """Return the number of client responses that were checked."""


class Cluster:
    def __init__(
        self,
        *,
        seed: int,
        nodes: Sequence[NodeId],
        groups: Sequence[GroupSpec],
        application: Application,
        profile: Profile,
        plan: Sequence[Fault],
        options: SimulationOptions,
        wire: Wire | None = None,
        administrator: bool = False,
        hasty: bool = False,
    ) -> None:
        """With `administrator`, a simulated administrator runs. Group membership may then change, and replicas that can
        no longer run are replaced. With `hasty`, the administrator changes the membership as fast as possible, and
        changes two voters at once when it can.
        """
        problems = options.runtime.validate()
        if problems:
            raise Misused("; ".join(problems))
        self.seed = seed
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler)
        self.network = Network(self.scheduler, stream(seed, "network"), profile, self.trace, wire)
        self.groups = tuple(groups)
        self.application = application
        self.counts: Counter[str] = Counter()
        self.faults: Counter[str] = Counter()
        """The number of injected faults of each kind."""
        self.requests = Requests()
        self.roster = Roster(groups)
        self._options = options
        self._plan = tuple(plan)
        self._monitor = SafetyMonitor(
            self.trace,
            elected=self._elected,
            peer=self._peer,
            durable=self._durable,
            configured=self._configured,
            overruled=self.roster.overruled,
        )
        self._random = stream(seed, "cluster")
        self.whole: frozenset[NodeId] = frozenset()
        """The nodes that were healed and get no more faults. Other nodes may stay down."""
        context = SimulationContext(
            seed=seed,
            scheduler=self.scheduler,
            network=self.network,
            trace=self.trace,
            claims=Claims(),
            witnesses={spec.group: Witness(spec.group) for spec in groups},
            roster=self.roster,
            groups=self.groups,
            runtime_options=options.runtime,
            wal_options=options.wal,
            snapshot_chunk_bytes=options.snapshot_chunk_bytes,
            replicated=options.replicated,
        )
        self.nodes = {
            node: application.new_node(node, context, self, options.disks.get(node, DiskLimits())) for node in nodes
        }
        for host in self.nodes.values():
            self.network.join(host)
        self.administrator = Administrator(self, seed, hasty=hasty) if administrator else None
        self._fault_injector = FaultInjector(self, self._plan, self.administrator, application.crash_clients)
        self.network.piece_arrives = self._fault_injector.piece_arrives

    # --- callbacks from nodes (`node.Owner`) ---

    def running(self, node: SimulatedNode) -> None:
        self.counts["starts"] += 1
        self.application.running(node)

    def recovered(self, node: SimulatedNode, recovery: Recovery) -> None:
        self.counts["torn tails"] += bool(recovery.discarded_tail_bytes)
        for group in recovery.groups.values():
            self.counts["entries recovered"] += len(group.entries)

    def stopped(self, node: SimulatedNode, reason: str) -> None:
        self._count(node)
        self.requests.node_gone(node.node)
        self.application.stopped(node.node)
        if node.node in self.whole and not node.is_retired:
            raise Violated(f"node {node.node} exited after it was healed: {reason}")

    def _count(self, node: SimulatedNode) -> None:
        self.counts["entries read back"] += node.read_back
        node.read_back = 0
        for handle in node.handles.values():
            status = handle.status()
            self.counts["snapshots written"] += status.snapshots_written
            self.counts["snapshots sent"] += status.snapshots_sent
            for reason, count in status.dropped.items():
                self.counts[f"dropped {reason}"] += count

    def after_event(self, node: SimulatedNode) -> None:
        for group, handle in node.handles.items():
            core = handle.core
            if isinstance(core, ReplicaCore):
                self._monitor.check(group, core)
            if handle.problem and (group, handle.replica) not in self.roster.impaired and not was_removed(handle):
                raise Violated(f"node {node.node}: group {group} does not run: {handle.problem}")
        if self.roster.impaired:
            node.check_recovered()

    # --- callbacks from the safety monitor ---

    def _elected(self, group: GroupId) -> None:
        self._fault_injector.elected(group)
        if self.administrator is not None:
            self.administrator.elected(group)

    def _configured(self, group: GroupId, index: int, term: int, configuration: Configuration, committed: int) -> None:
        self.roster.configured(group, index, term, configuration, committed)
        self._fault_injector.configured(group, configuration)

    def _peer(self, group: GroupId, replica: ReplicaId) -> ReplicaCore[Any] | None:
        """Return the replica's consensus core, or None if the replica is not running."""
        host = self.nodes.get(self.roster.node_of(group, replica))
        handle = host.handles.get(group) if host is not None else None
        core = handle.core if handle is not None and handle.replica == replica else None
        return core if isinstance(core, ReplicaCore) else None

    def _durable(self, group: GroupId, replica: ReplicaId) -> DurableLog | None:
        """Return the replica's durable log, even if its node is down, or None if the replica is corrupt or deleted."""
        node = self.roster.node_of(group, replica)
        if (group, replica) in self.roster.impaired or self.roster.hosted(node, group) != replica:
            return None
        return self.nodes[node].durable.get(group)

    def committed(self, group: GroupId) -> int:
        """Return the highest commit index seen on any replica of the group."""
        return self._monitor.committed(group)

    # --- the run ----------------------------------------------------------------------------------------------------

    @property
    def terms(self) -> int:
        """The number of terms that have had a leader, summed over all groups."""
        return sum(map(len, self._monitor.leaders.values()))

    def run(self, load_ended: Callable[[], bool] = lambda: False) -> Report:
        """Run all phases and return the report. A failure is recorded in the report instead of being raised.

        The first phase ends early once `load_ended` returns True.
        """
        failure = ""
        healed_at_us = 0
        try:
            self._begin()
            self._run_until(self._options.load_ms * MS, load_ended)
            healed_at_us = self.scheduler.now_us
            core = self._draw_core()
            if len(core) < len(self.nodes):
                self.counts["healed some nodes first"] += 1
                self._heal(core)
                self._finish("some nodes", self.application.done)
            self._heal(self.nodes)
            self._repair()
            self._finish("all nodes", self._finished)
            self._check_equal()
            self.application.check()
        except Exception as error:
            # Any exception that would crash a real process is a failure, and its traceback goes into the trace.
            failure = f"{type(error).__name__}: {error}"
            self.trace.add("failure", "".join(traceback.format_exception(error)))
        for node in self.nodes.values():
            self._count(node)
        return Report(
            seed=self.seed,
            failure=failure,
            trace_hash=self.trace.hash(),
            trace=self.trace.text() if failure or self._options.keep_trace else "",
            plan=tuple(f"{fault.at_ms:8} ms  {fault.describe()}" for fault in self._plan),
            events=self.scheduler.events,
            simulated_ms=self.scheduler.now_us // MS,
            healed_ms=(self.scheduler.now_us - healed_at_us) // MS,
            terms=self.terms,
            acknowledged=self.application.acknowledged(),
            operations_checked=self.application.operations_checked(),
            faults=dict(self.faults),
            counts={**self.counts, **self.requests.answered},
        )

    def _begin(self) -> None:
        for node in self.nodes.values():
            self.scheduler.after(self._random.randrange(START_SPREAD_US), node.start)
        self._fault_injector.begin()
        self.application.begin(self)

    def _finish(self, healed: str, finished: Callable[[], bool]) -> None:
        self._run_until(self.scheduler.now_us + self._options.heal_ms_max * MS, finished)
        if not finished():
            raise Violated(f"not done {self._options.heal_ms_max} ms after healing {healed}: {self._waits_for()}")

    def _run_until(self, until_us: int, finished: Callable[[], bool]) -> None:
        scheduler = self.scheduler
        look_at_us = scheduler.now_us
        while scheduler.now_us < until_us:
            if scheduler.now_us >= look_at_us:
                look_at_us = scheduler.now_us + LOOK_AGAIN_US
                check_bounds(self.nodes.values(), self._options.runtime)
                if finished():
                    return
            if scheduler.events > self._options.events_max:
                raise Violated(f"more than {self._options.events_max} events: probably an endless loop")
            scheduler.step(until_us)

    def leader_of(self, group: GroupId) -> NodeId | None:
        """Return the node of the leader with the highest term, or None if there is no leader."""
        found: tuple[int, NodeId] | None = None
        for node in self.nodes.values():
            handle = node.handles.get(group)
            status = handle.status().core if handle is not None else None
            if status is not None and status.role is Role.LEADER and (found is None or status.term > found[0]):
                found = (status.term, node.node)
        return found[1] if found else None

    # --- healing ----------------------------------------------------------------------------------------------------

    def _heal(self, nodes: Collection[NodeId]) -> None:
        self.trace.add("fault", f"nodes {sorted(nodes)} heal")
        self._fault_injector.end()
        if self.administrator is not None:
            self.administrator.stop_crashes()
        self.network.heal_among(nodes)
        self.whole = frozenset(nodes)
        for node in self.nodes.values():
            # Free disk space on every node, including the nodes that are not healed yet. A leader with a full disk
            # remains the leader, and would block its clients.
            node.filesystem.faults.capacity_bytes = UNLIMITED_BYTES
        for number in sorted(nodes):
            self.nodes[number].heal()
        self.application.heal()

    def _repair(self) -> None:
        """Replace replicas that can no longer run. This repeats until the run ends, because some corruption is detected
        late.
        """
        if self.administrator is not None:
            self.administrator.repair()
            self.scheduler.after(REPAIR_AGAIN_US, self._repair)

    def give_empty_disk(self, node: SimulatedNode) -> None:
        """Replace a disk on which no replica can run, as an operator would. The node restarts with an empty disk."""
        whole, self.whole = self.whole, frozenset()
        node.wipe(f"its operator gives it an empty disk: {node.damaged}")
        node.start()
        self.whole = whole

    def _draw_core(self) -> list[NodeId]:
        """Choose the nodes to heal first. Their intact replicas form a quorum of every group."""
        order = self._random.sample(sorted(self.nodes), len(self.nodes))
        core: list[NodeId] = []
        if self._options.heal_some and self._random.random() < 0.6:
            while order and not self.roster.can_decide(core):
                core.append(order.pop())
        if any(self.nodes[node].needs_all_peers for node in core):
            return list(self.nodes)
        return core if core and self.roster.can_decide(core) else list(self.nodes)

    # --- the end ----------------------------------------------------------------------------------------------------

    def _finished(self) -> bool:
        return self.application.done() and not self._waits()

    def _converged(self, spec: GroupSpec) -> bool:
        nodes = self.comparable(spec.group)
        handles = [node.handles.get(spec.group) for node in nodes]
        states = [handle.status().core for handle in handles if handle is not None]
        running = [state for state in states if state is not None]
        if len(running) != len(nodes):
            return False
        leads = [state for state in running if state.role is Role.LEADER]
        last = {(state.last_index, state.commit_index, state.applied_index) for state in running}
        machines = {node.machines[spec.group].last_index for node in nodes}
        return len(leads) == 1 and len(last) == 1 and len(set(next(iter(last)))) == 1 and len(machines) == 1

    def comparable(self, group: GroupId) -> list[SimulatedNode]:
        """Return the nodes of the group's replicas. Omit a node if corruption keeps its replica from running."""
        nodes = [self.nodes[node] for node in self.roster.nodes_of(group)]
        return [node for node in nodes if not node.beyond_repair(group)]

    def _waits(self) -> list[str]:
        waits = [f"replicas of group {spec.group} to become equal" for spec in self.groups if not self._converged(spec)]
        waits += self.administrator.waits_for() if self.administrator is not None else []
        return waits or self.requests.open()

    def _waits_for(self) -> str:
        return "; ".join(([] if self.application.done() else [self.application.waits_for()]) + self._waits())

    def _check_equal(self) -> None:
        for spec in self.groups:
            digests = {
                node.node: self.application.digest(node.machines[spec.group].inner).hex()
                for node in self.comparable(spec.group)
            }
            if len(set(digests.values())) != 1:
                raise Violated(f"group {spec.group}: states differ: {digests}")

    def example(self, group: GroupId) -> StateMachine:
        """Return the state machine of one running replica. At the end of a run, all replicas are equal."""
        return self.comparable(group)[0].machines[group].inner


def was_removed(handle: GroupHandle) -> bool:
    """Return whether the replica has stopped because it was removed from its group."""
    return handle.core is not None and handle.core.status().removed
