"""A simulated training job that never pauses, on disks with a limited rate and capacity.

All sizes and rates are 1/128 of the real ones, and all times are real. `MB` is therefore one simulated megabyte.
"""

from dataclasses import replace

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.runtime.interface import Committed
from paramserver.consensus.simulation.bare_node import BareNode
from paramserver.consensus.simulation.case import spread_groups
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.disk import DiskLimits
from paramserver.consensus.simulation.load import CountingListener
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS
from paramserver.server.config import NodeConfig

SCALE = 128
MB = (1 << 20) // SCALE
BLOCK = bytes(2 * MB)
DELETE = b"delete"
WINDOW_BLOCKS = 16
SECOND = 1000 * MS


def scaled(options):
    """Return the server's real options with every size divided by `SCALE`."""
    sizes = [name for name in options.__slots__ if "_bytes" in name]
    return replace(options, **{name: getattr(options, name) // SCALE for name in sizes})


class Weights:
    """A state of a fixed size, which counts its updates."""

    def __init__(self, size):
        self.size, self.updates = size, 0

    def apply(self, entry):
        self.updates += 1
        if entry.payload == DELETE:
            self.size = 0

    def snapshot(self):
        return iter([self.updates.to_bytes(8, "little"), *[bytes(MB)] * (self.size // MB)])

    def restore(self, chunks):
        self.updates = int.from_bytes(b"".join(chunks)[:8], "little")

    def size_bytes(self):
        return self.size


class Job:
    """Three servers, and a worker that begins each step as soon as all groups have applied the previous one."""

    def __init__(self, protocol="raft", *, rates=(125, 125, 125), model_mb=96, groups=3, volume_mb=1 << 30, seed=1):
        config = NodeConfig(node=1, protocol=protocol)
        runtime = config.runtime_options()
        nodes = range(1, len(rates) + 1)
        options = SimulationOptions(
            runtime=replace(scaled(runtime), raft=scaled(runtime.raft)),
            wal=replace(scaled(config.wal_options()), reserve_bytes=8 * MB, large_batch_bytes=MB),
            snapshot_chunk_bytes=MB,
            events_max=10**8,
            disks={node: DiskLimits(bytes_per_s=rates[node - 1] * MB, volume_bytes=volume_mb * MB) for node in nodes},
        )
        self.groups = range(1, groups + 1)
        self._blocks = model_mb * MB // groups // len(BLOCK)
        self._left = dict.fromkeys(self.groups, self._blocks)
        self._flying = {group: [] for group in self.groups}
        self.ends = []
        self.rejected_as_full = 0
        self.lag_steps_max = 0
        self._avoided = ()
        self.cluster = Cluster(
            seed=seed,
            nodes=nodes,
            groups=spread_groups(nodes[:3], self.groups, 3),
            application=self,
            profile=Profile(),
            plan=(),
            options=options,
        )
        self.nodes = self.cluster.nodes
        self.cluster._begin()

    def new_node(self, node, context, owner, disk):
        return BareNode(node, context, owner, disk, self.machine)

    def machine(self, node, group):
        # AdamW's state is four times the size of the weights.
        return Weights(4 * self._blocks * len(BLOCK)), CountingListener(self.cluster.counts)

    def begin(self, cluster):
        cluster.scheduler.after(SECOND, self._push)

    def running(self, node):
        node._runtime.avoid(self._avoided)

    def stopped(self, node):
        for flying in self._flying.values():
            flying[:] = [one for one in flying if one != node]

    def crash_clients(self, source):
        raise AssertionError("this job has no fault plan")

    def _push(self):
        self.cluster.scheduler.after(20 * MS, self._push)
        if not any(self._left.values()):
            self.ends.append(self.now_s)
            self._left = dict.fromkeys(self.groups, self._blocks)
            self.lag_steps_max = max(self.lag_steps_max, self.lag_steps())
        for group, flying in self._flying.items():
            count = min(self._left[group], WINDOW_BLOCKS) - len(flying)
            if count > 0 and (node := self.cluster.leader_of(group)):
                for _ in range(count):
                    self._propose(group, node)

    def _propose(self, group, node):
        def done(outcome):
            self._flying[group].remove(node)
            self._left[group] -= isinstance(outcome, Committed)
            self.rejected_as_full += getattr(outcome, "full", False)

        self._flying[group].append(node)
        self.nodes[node].later(0, "", lambda: self.nodes[node].handles[group].propose(BLOCK, crc32c(BLOCK), done))

    @property
    def now_s(self):
        return self.cluster.scheduler.now_us / SECOND

    def until(self, condition, within_s):
        """Train until the condition holds, and return how long that took in simulated seconds."""
        began = self.now_s
        self.cluster._run_until(int((began + within_s) * SECOND), condition)
        assert condition(), f"not reached within {within_s} s; {len(self.ends)} steps, lag {self.lag_steps():.1f}"
        return self.now_s - began

    def steps(self, count, within_s):
        target = len(self.ends) + count
        return self.until(lambda: len(self.ends) >= target, within_s)

    def avoid(self, node):
        """Move all leadership away from the node."""
        self._avoided = (node,)
        self.until(lambda: all(self.cluster.leader_of(group) not in (None, node) for group in self.groups), 30)

    def delete_model(self):
        self._propose = lambda group, node: None
        for group in self.groups:
            leader = self.nodes[self.cluster.leader_of(group)].handles[group]
            leader.propose(DELETE, crc32c(DELETE), lambda _: None, urgent=True)

    def lag_steps(self):
        running = [node for node in self.nodes.values() if node.machines]
        updates = [sum(machine.inner.updates for machine in node.machines.values()) for node in running]
        return (max(updates) - min(updates)) / self._blocks / len(self.groups)

    def elections(self):
        return sum(map(len, self.cluster._monitor.leaders.values())) - len(self.groups)

    def left_behind(self):
        """Return the running nodes that no other node waits for."""
        running = {number: node.runtime.fitness for number, node in self.nodes.items() if node.running}
        return {one for one in running if not any(other.verdict_of(one).awaited for other in running.values())}
