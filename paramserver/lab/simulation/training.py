"""Simulates the complete system with extra stress on the data groups (`--kind training`).

It extends `system.py` in these ways:

- Workers leave some blocks out of their pushes.
- Workers give up early on a silent push stream, so they resend contributions that are still being committed.
- One direction of a push stream may become very slow or drop everything.
- Replicas often compare their states with each other, and scrub their own state (check it for corruption).
- A test may flip bits in a replica's memory. A replica that is known to be wrong must neither serve reads nor become
  the leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.faults import Fault
from paramserver.consensus.simulation.profile import Profile, between
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.calls import Call, Caller, SimulatedNetwork, SimulatedPushCall, node_of, unavailable
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.memory import MemoryFlip, WrongMemory, with_whole_log
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.system import SystemLoad, draw_system_case, run_load
from paramserver.lab.simulation.worker import SimulatedWorker
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.reads.blocks import BlockRead, Value, Waiter
from paramserver.wire.runs import decode_reply
from paramserver.worker.transport.network import PushMethod
from paramserver.worker.types.tensors import Tensors

NODES = (3, 3, 3, 4, 5)
PATIENCE_MS = ((20, 150), (100, 500), (300, 1500))
"""The ranges for how long a push stream may be silent. Each worker process picks one range, and draws every timeout
from it.
"""
SETUP_MS = 1500
"""The time that workers usually need to create and open the model. Most faults should come after it."""


class ImpatientStream(SimulatedPushCall):
    """A push stream that fails when no frame arrives in time. It also counts the responses."""

    def __init__(self, call: Call, caller: Caller, patience_ms: tuple[int, int]) -> None:
        super().__init__(call)
        self._random = caller.random
        self._counts = caller.cluster.counts
        self._patience_ms = patience_ms

    async def read(self) -> bytes | None:
        try:
            async with asyncio.timeout(between(self._random, self._patience_ms) / 1000):
                data = await super().read()
        except TimeoutError:
            self._counts["rank: deadline"] += 1
            self.cancel()
            raise unavailable("the stream was silent for too long") from None
        except Refusal as refusal:
            self._counts[f"rank: {refusal.reason.value}"] += 1
            raise
        if data is not None:
            self._counts[f"rank: {decode_reply(data).status.name}"] += 1
        return data


class ImpatientNetwork(SimulatedNetwork):
    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self._patience_ms = caller.random.choice(PATIENCE_MS)

    def push(self, address: str, method: PushMethod) -> SimulatedPushCall:
        if method != "Data/PushPull":
            return super().push(address, method)
        call = Call(self._caller, node_of(address), method, None, self.metadata(), lame=True)
        return ImpatientStream(call, self._caller, self._patience_ms)


class ImpatientWorker(SimulatedWorker):
    network = ImpatientNetwork

    def _check_weights(self, step: int, tensors: Tensors, course: Course) -> None:
        """Check the weights, after correcting any wrong values that came from a replica with a flipped bit.

        Such a replica sends wrong values until the corruption is detected, so these values are not a violation. In a
        real cluster, an alarm would tell the operator about them.
        """
        layout, right = course.training.layout, course.training.seen(self.rank, step)
        for group, blocks in course.blocks.items():
            for place in map(layout.block_slice, blocks):
                if tensors.flat[place].tobytes() != right[place].tobytes() and self._system.may_be_wrong(group):
                    course.cluster.counts["rank: wrong values"] += 1
                    tensors.flat[place] = right[place]
        super()._check_weights(step, tensors, course)


class TrainingLoad(SystemLoad):
    fixed_steps = Training
    observe_ms = 100
    counted = (*SystemLoad.counted, "digests_compared", "digests_unequal", "blocks_scrubbed", "replicas_rebuilt")

    def __init__(self, *, seed: int, load_ms: int, flips: Sequence[MemoryFlip] = ()) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        self.leader_options = replace(self.leader_options, scrub_period_ms=1000)
        self._visited = False
        self._deaths = [death for death in self._deaths if death[0] >= SETUP_MS]
        self._memory = WrongMemory(flips, seed)

    def _new_worker(self, rank: int) -> SimulatedWorker:
        return ImpatientWorker(self, rank)

    def watch_machine(self, node: NodeId, group: GroupId, machine: StateMachine) -> None:
        super().watch_machine(node, group, machine)
        if (leader := self._servers[node].parts.shards.get(group)) is not None:
            self._watch_reads(node, leader)

    def _watch_reads(self, node: NodeId, leader: ShardLeader) -> None:
        read = leader.read

        def checked(want: BlockRead, wake: Callable[[], None]) -> Value | Waiter:
            found = read(want, wake)
            if isinstance(found, Value) and leader.handle().distrusted:
                raise Violated(f"node {node} serves block {want.block} although its state is known to be corrupt")
            return found

        leader.read = checked  # type: ignore[method-assign]

    def leading(self, node: NodeId, group: GroupId, term: int) -> None:
        super().leading(node, group, term)
        if self.cluster.nodes[node].handles[group].distrusted:
            raise Violated(f"node {node} leads group {group} although its state is known to be corrupt")

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self._memory.begin(cluster)

    def heal(self) -> None:
        super().heal()
        self._memory.end()

    def done(self) -> bool:
        return super().done() and not self._memory.unnoticed

    def waits_for(self) -> str:
        if self._memory.unnoticed:
            return f"the wrong replicas of groups {self._memory.unnoticed} to be rebuilt"
        return super().waits_for()

    def check(self) -> None:
        for node in self.cluster.nodes:
            self._add_counters(node)
        super().check()

    def may_be_wrong(self, group: GroupId) -> bool:
        return self._memory.may_be_wrong(group)

    def alarm(self, line: str) -> None:
        self.cluster.trace.add("alarm", line)
        self.cluster.counts["alarms"] += 1
        if not any(
            line.startswith(f"group {one.group}:") and self.may_be_wrong(one.group) for one in self.cluster.groups
        ):
            super().alarm(line)


def draw_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return a system case with enough nodes for a majority to outvote a wrong replica."""
    source = stream(seed, "training case")
    count, delay_ms = source.choice(NODES), source.choice((0, SETUP_MS, SETUP_MS, SETUP_MS))
    case = draw_system_case(seed, nodes=nodes or count)
    plan = tuple(replace(fault, at_ms=fault.at_ms + delay_ms) for fault in case.plan)
    return replace(case, plan=plan, options=replace(case.options, load_ms=case.options.load_ms + delay_ms))


def run_case(case: Case, flips: Sequence[MemoryFlip] = ()) -> Report:
    """Run the training workload. The same case always gives the same report and trace hash."""
    if flips:
        case = with_whole_log(case)
    return run_load(case, TrainingLoad(seed=case.seed, load_ms=case.options.load_ms, flips=flips))


def run_seed(
    seed: int,
    *,
    options: SimulationOptions | None = None,
    profile: Profile | None = None,
    plan: Sequence[Fault] | None = None,
    nodes: int | None = None,
    flips: Sequence[MemoryFlip] = (),
) -> Report:
    """Run the seed's case, with any given arguments overriding its settings. Memory is corrupted only if `flips` is
    given.
    """
    case = draw_case(seed, nodes=nodes)
    plan = case.plan if plan is None else plan
    return run_case(
        replace(case, options=options or case.options, profile=profile or case.profile, plan=tuple(plan)), flips
    )
