"""Defines `Case`, the complete settings of a simulated run, and generates a case from a seed.

A case always runs the same way. Each seed picks its own settings (swarm testing): the number of nodes and groups, the
network and disk conditions, the kinds of faults, and the sizes of log segments and snapshots. A case that `shrink.py`
has reduced is still a valid case.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import field, replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.consensus.simulation.cluster import SimulationOptions, small_runtime_options
from paramserver.consensus.simulation.faults import Fault
from paramserver.consensus.simulation.plans import draw_faults
from paramserver.consensus.simulation.profile import Profile, draw_profile
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.consensus.simulation.schedule import stream
from paramserver.consensus.storage.options import WalOptions

KIB = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    seed: int
    nodes: int
    groups: int
    replicas: int
    """The number of replicas per group, limited by the number of nodes."""
    profile: Profile
    plan: tuple[Fault, ...]
    clients: int = 6
    """The number of clients per group. Only workloads that use the clients of `clients.py` read it."""
    commands: int = 5
    """The number of commands that each client completes after the faults end."""
    options: SimulationOptions = field(default_factory=SimulationOptions)
    hasty: bool = False
    """Whether the simulated administrator (`administrator.py`) changes membership as fast as possible."""

    @property
    def node_ids(self) -> tuple[NodeId, ...]:
        return tuple(range(1, self.nodes + 1))

    @property
    def group_ids(self) -> tuple[GroupId, ...]:
        return tuple(range(1, self.groups + 1))

    def specs(self) -> tuple[GroupSpec, ...]:
        return spread_groups(self.node_ids, self.group_ids, self.replicas)

    def describe_cluster(self) -> str:
        return f"seed {self.seed}: {self.nodes} nodes, {self.groups} groups of {min(self.replicas, self.nodes)}"

    def describe(self) -> str:
        load = f"{self.clients} clients each, load for {self.options.load_ms} ms, {len(self.plan)} faults"
        load += ", durability replicated" if self.options.replicated else ""
        lines = [f"{self.describe_cluster()}, {load}", f"surroundings: {self.profile}"]
        return "\n".join([*lines, *(f"{fault.at_ms:8} ms  {fault.describe()}" for fault in self.plan)])

    def on_fewer_nodes(self, nodes: int) -> Case:
        """Return this case reduced to its first `nodes` nodes. Faults that affect only removed nodes are dropped."""
        kept = set(range(1, nodes + 1))
        plan = []
        for fault in self.plan:
            links = tuple(link for link in fault.links if kept.issuperset(link))
            hit = tuple(node for node in fault.nodes if node in kept)
            if links or hit or fault.leader_of is not None or not (fault.links or fault.nodes):
                plan.append(replace(fault, links=links, nodes=hit))
        return replace(self, nodes=nodes, plan=tuple(plan))

    def with_fewer_groups(self, groups: int) -> Case:
        plan = tuple(fault for fault in self.plan if fault.leader_of is None or fault.leader_of <= groups)
        return replace(self, groups=groups, plan=plan)


def spread_groups(nodes: Sequence[NodeId], groups: Sequence[GroupId], replicas: int) -> tuple[GroupSpec, ...]:
    """Place group g on `replicas` consecutive nodes, starting at the g-th node. Replica ids equal node ids."""
    specs = []
    for place, group in enumerate(groups):
        homes = tuple(nodes[(place + offset) % len(nodes)] for offset in range(min(replicas, len(nodes))))
        specs.append(GroupSpec(group, Configuration(homes), {home: home for home in homes}))
    return tuple(specs)


def draw_size(source: random.Random, nodes: int | None = None) -> tuple[int, int, int]:
    """Return a random (nodes, groups, replicas per group)."""
    nodes = nodes or source.choice((1, 2, 3, 3, 3, 3, 4, 5, 5, 6, 7))
    replicas = min(nodes, source.choice((3, 3, 3, 3, 5, 7, 2)))
    groups = source.choice((1, 1, 2, 3)) if nodes < 6 else source.choice((1, 2))
    return nodes, groups, replicas


def draw_options(source: random.Random, seed: int) -> SimulationOptions:
    """Return random options with small limits for log segments, snapshots and memory.

    With these limits, every run rotates and recycles log segments, and most runs take snapshots. The limits on log
    entries kept in memory are drawn from a separate random stream, not from `source`.
    """
    memory, usual = stream(seed, "memory"), small_runtime_options()
    raft = replace(
        usual.raft,
        unloaded_after_bytes=memory.choice((0, 0, 4 * KIB, 32 * KIB, 1024 * KIB)),
        inflight_stored_bytes_max=memory.choice((4 * KIB, 16 * KIB)),
    )
    runtime = replace(
        usual,
        raft=raft,
        snapshot_log_bytes_min=source.choice((4 * KIB, 24 * KIB, 24 * KIB, 1024 * KIB)),
        keep_bytes_max=source.choice((0, 4 * KIB, 16 * KIB)),
        loop_apply_bytes=stream(seed, "applying").choice(
            (0, 256 * KIB, usual.loop_apply_bytes, usual.loop_apply_bytes)
        ),
    )
    wal = WalOptions(
        segment_bytes=source.choice((32 * KIB, 64 * KIB, 256 * KIB)),
        reserve_bytes=32 * KIB,
        flush_bytes_max=source.choice((16 * KIB, 64 * KIB)),
        spare_segments=source.choice((0, 1, 2)),
        retired_segments_max=source.choice((0, 2, 8)),
        open_copy_bytes_max=source.choice((0, 16 * KIB, 8 << 20)),
        recovered_bytes_max=memory.choice((0, 0, 2 * KIB, 4 << 20)),
    )
    return SimulationOptions(
        load_ms=source.choice((2500, 4000, 5000)),
        runtime=runtime,
        wal=wal,
        snapshot_chunk_bytes=source.choice((KIB, 4 * KIB, 1024 * KIB)),
    )


def draw_replicated(seed: int) -> bool:
    """Return whether this seed runs with durability `replicated`. About one seed in six does.

    The choice uses a separate random stream, so it does not affect the seed's other settings.
    """
    return stream(seed, "durability").randrange(6) == 0


def draw_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's case for the default workload, in which clients append to a list (the ledger)."""
    source = stream(seed, "case")
    count, groups, replicas = draw_size(source, nodes)
    options = replace(draw_options(source, seed), replicated=draw_replicated(seed))
    case = Case(
        seed=seed,
        nodes=count,
        groups=groups,
        replicas=replicas,
        profile=draw_profile(source),
        plan=(),
        clients=max(2, 9 // (groups + (replicas > 3))),
        options=options,
    )
    plan = draw_faults(
        source, nodes=case.node_ids, groups=case.group_ids, duration_ms=options.load_ms, administrator=True
    )
    return replace(case, plan=plan)
