"""A simulated node that runs only the consensus runtime, with state machines from its workload."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.interface import CreateOutcome, GroupListener, StateMachine
from paramserver.consensus.runtime.node import NodeRuntime
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.network import SimulatedTransport
from paramserver.consensus.simulation.node import CLUSTER, DIRECTORY, Owner, SimulatedNode, SimulationContext
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.consensus.simulation.schedule import stream
from paramserver.consensus.storage.clean_shutdown import open_log
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.interface import Recovery

NewMachine = Callable[[NodeId, GroupId], tuple[StateMachine, GroupListener]]
"""Returns an empty state machine and a listener for a replica that is starting."""


class BareNode(SimulatedNode):
    """Starts its replicas at once, without a handshake."""

    def __init__(
        self, node: NodeId, context: SimulationContext, owner: Owner, disk: DiskLimits, new_machine: NewMachine
    ) -> None:
        super().__init__(node, context, owner, disk)
        self._new_machine = new_machine

    def _start(self) -> None:
        context = self._context
        identity = load_or_create(
            self.filesystem,
            DIRECTORY,
            CLUSTER,
            self.node,
            random_bytes=stream(context.seed, f"uuid {self.node}.{self.wipes}").randbytes,
        )
        wal, recovery = open_log(
            self.filesystem, DIRECTORY, identity.identity(), context.wal_options, replicated=context.replicated
        )
        transport = SimulatedTransport(context.network, self.node, context.claims.sent)
        runtime = self._open_runtime(wal, recovery, transport)
        for spec in context.groups:
            self._add_group(runtime, recovery, spec)
        self._owner.running(self)
        self.later(0, "", runtime.start)
        context.network.started(self.node, runtime)
        self.keep_ticking(runtime, context.runtime_options.tick_ms)

    def _add_group(self, runtime: NodeRuntime, recovery: Recovery, spec: GroupSpec) -> None:
        """Add this node's replica of the group to the runtime.

        If the log holds a replica that was created during the simulation, add that one. Otherwise add the replica that
        this node had when the cluster was created, unless it was deleted or the disk was wiped.
        """
        found = recovery.groups.get(spec.group)
        made = found.create.replica if found is not None and found.create is not None else 0
        replica = made or spec.replica_on(self.node) or 0
        if not replica or (not made and (self.wipes or runtime.deleted(spec.group, replica))):
            return
        machine, listener = self._new_machine(self.node, spec.group)
        runtime.add_group(
            group=spec.group,
            replica=replica,
            configuration=spec.configuration,
            nodes=dict(spec.nodes),
            machine=machine,
            listener=listener,
        )

    def create_replica(
        self, group: GroupId, replica: ReplicaId, configuration: Configuration, done: Callable[[CreateOutcome], None]
    ) -> None:
        """Create a replica on this node. Must be called from an event of this process."""
        machine, listener = self._new_machine(self.node, group)
        self.runtime.create_replica(
            group=group, replica=replica, configuration=configuration, machine=machine, listener=listener, done=done
        )
