"""Runs a complete server as a node of a simulated `Cluster`, which injects faults and checks the replicas.

The nodes of the cluster's first layout start with `--members`. Any other node starts with `--join`, and waits until an
operator admits it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.interface import StateMachine, WorkerThreads
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.node import DIRECTORY, Owner, SimulatedNode, SimulationContext
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.consensus.simulation.schedule import MS
from paramserver.consensus.simulation.witness import WitnessedMachine
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.consensus.storage.interface import Recovery
from paramserver.consensus.storage.options import WalOptions
from paramserver.lab.simulation.calls import Service, address_of, node_of
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.line import Line
from paramserver.lab.simulation.server import Server, announced_features
from paramserver.lab.simulation.transport import HandshakingTransport
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.config import DURABILITY, REPLICATED, NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.reads.freshness import Confirmation
from paramserver.server.shard.options import LeaderOptions
from paramserver.server.start_errors import CannotStart


@dataclass(frozen=True, slots=True, kw_only=True)
class _SmallConfig(NodeConfig):
    """A configuration with limits that no flag can set, so that short runs reach them."""

    wal: WalOptions
    leader: LeaderOptions

    def wal_options(self) -> WalOptions:
        return self.wal

    def leader_options(self) -> LeaderOptions:
        return self.leader


class _WatchedCatalogue(CatalogueMachine):
    """The metadata group's state machine, extended to report every changed model to the simulation."""

    def __init__(self, data_groups: tuple[GroupId, ...], system: System) -> None:
        super().__init__(data_groups)
        self._system = system

    def _put(self, model: ModelRecord) -> None:
        super()._put(model)
        self._system.decided(model)


class _Environment:
    """Implements `server.Environment` for a workload and its cluster. Each node has one machine and one address."""

    def __init__(self, system: System, runtime_options: RuntimeOptions) -> None:
        cluster = system.cluster
        self._system = system
        self.seed = cluster.seed
        self.scheduler = cluster.scheduler
        self.network = cluster.network
        self.counts = cluster.counts
        self.nodes = {number: node for number, node in cluster.nodes.items() if isinstance(node, ServerNode)}
        self.runtime_options = runtime_options
        self.observe_s = system.observe_ms / 1000
        self.target_patience_s = system.target_patience_s

    def new_catalogue(self, groups: tuple[GroupId, ...]) -> CatalogueMachine:
        return _WatchedCatalogue(groups, self._system)

    def service(self, machine: NodeId) -> Service | None:
        return self._system.service(machine)

    def transport(self, machine: NodeId) -> HandshakingTransport | None:
        server = self.nodes[machine].server
        return None if server is None else server.transport

    def is_silent(self, machine: NodeId) -> bool:
        return self.nodes[machine].has_vanished

    def line(self, line: Line) -> None:
        self._system.line(line)

    def resolve(self, addresses: Sequence[str]) -> list[str]:
        return list(addresses)

    def machine_at(self, address: str) -> NodeId:
        return node_of(address)

    def leading(self, server: Server, group: GroupId, term: int) -> None:
        self._system.leading(server.config.node, group, term)

    def alarm(self, line: str) -> None:
        self._system.alarm(line)

    def fault_alarm(self, server: Server, line: str) -> None:
        self._system.fault_alarm(server.config.node, line)


class ServerNode(SimulatedNode):
    """`server` is the running process, or None."""

    def __init__(
        self, node: NodeId, context: SimulationContext, owner: Owner, disk: DiskLimits, system: System
    ) -> None:
        super().__init__(node, context, owner, disk)
        self._system = system
        self.server: Server | None = None
        self.has_vanished = False
        """Whether the machine is down and responds to nothing, not even with a refusal."""
        self._had_begun = False
        """Whether an earlier process has started its replicas."""

    @property
    def has_added_replicas(self) -> bool:
        return self.server is not None and self.server.has_begun

    @property
    def needs_all_peers(self) -> bool:
        """All founders must be up for a founder's first start."""
        return not (self._had_begun or self.has_added_replicas) and self.node in founders(self._context.groups)

    def beyond_repair(self, group: GroupId) -> bool:
        """A wiped server waits to be admitted, and never runs its former replicas."""
        if self.wipes and self.server is not None and self.server.parts.waiting:
            return bool(self._context.roster.hosted(self.node, group))
        return super().beyond_repair(group)

    # --- starting

    def _start(self) -> None:
        context, config = self._context, self._system.flags_of(self._common_flags())
        self.has_vanished = False
        self.server = server = Server(
            _Environment(self._system, context.runtime_options),
            self,
            config,
            lambda: context.scheduler.now_us / (1000 * MS),
            features=announced_features(start_closed=config.start_closed),
            memory=0,
            open_runtime=self._open_server_runtime,
        )
        self._check_confirmations(server)
        self._system.started(server)
        self._owner.running(self)
        server.start(partial(self._ended, server))
        context.network.started(self.node, server.transport)

    def _common_flags(self) -> NodeConfig:
        context = self._context
        members = founders(context.groups)
        return _SmallConfig(
            node=self.node,
            members=members,
            join="" if self.node in members else address_of(self.node),
            groups=len(context.groups) - 1,
            data_dir=DIRECTORY,
            protocol=context.runtime_options.protocol,
            durability=REPLICATED if context.replicated else DURABILITY,
            heal_after=0,
            lease_ms=self._system.lease_ms,
            wal=context.wal_options,
            leader=self._system.leader_options,
        )

    def _open_server_runtime(
        self, _config: NodeConfig, disk: Disk, transport: HandshakingTransport
    ) -> tuple[NodeRuntime, WorkerThreads]:
        transport.watch = self._context.claims.sent
        runtime = self._open_runtime(disk.wal, disk.recovery, transport)
        return runtime, self.threads

    def watch_replica(
        self, group: GroupId, replica: ReplicaId, machine: StateMachine, recovery: Recovery | None
    ) -> WitnessedMachine:
        self._system.watch_machine(self.node, group, machine)
        return super().watch_replica(group, replica, machine, recovery)

    def _check_confirmations(self, server: Server) -> None:
        """Check that each confirmation covers what any replica had applied when the read arrived.

        A client could notice a violation (R9 shared-confirmations) only if its request overtook the confirmation.
        """
        confirm_all, hosts = server.parts.freshness.confirm_all, self._system.cluster.nodes

        def applied(group: GroupId) -> int:
            return max(
                one.handles[group].readable_index() or 0 if group in one.handles else 0 for one in hosts.values()
            )

        async def checked(groups: Collection[GroupId]) -> dict[GroupId, Confirmation]:
            least = {group: applied(group) for group in groups}
            found = await confirm_all(groups)
            for group, index in least.items():
                if found[group].index < index:
                    stale = f"node {self.node} confirmed index {found[group].index} of group {group} for a read"
                    self.later(0, "", partial(_violated, f"{stale} that arrived after index {index} was applied"))
            return found

        vars(server.parts.freshness).update(confirm_all=checked)

    # --- running and stopping

    def _guarded(self, action: Callable[[], None]) -> None:
        """Run the event with the server's loop as the running one, because the runtime's callbacks create tasks."""
        assert self.server is not None
        with self.server.loop.running():
            super()._guarded(action)

    def _ended(self, server: Server, error: Exception | None) -> None:
        """A server may exit only if its disk fails, or if an operator has removed it."""
        if isinstance(error, CannotStart) and server.parts.hosting.removed:
            self.is_retired = True
        elif not isinstance(error, StorageFailed | StorageFull):
            raise Violated(f"the server of node {self.node} failed: {error!r}") from error
        self.kill(f"it exits: {error}")

    def _gone(self, reason: str, *, silent: bool) -> None:
        self._had_begun |= self.has_added_replicas
        super()._gone(reason, silent=silent)
        self.server, self.has_vanished = None, silent


def founders(groups: Sequence[GroupSpec]) -> dict[NodeId, str]:
    """Return the `--members` of a cluster with this first layout."""
    nodes = {node for spec in groups for node in spec.nodes.values()}
    return {node: address_of(node) for node in sorted(nodes)}


def _violated(message: str) -> None:
    """Fail the run from outside an RPC, whose handler would turn the exception into an error for the client."""
    raise Violated(message)
