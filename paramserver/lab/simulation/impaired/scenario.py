"""Draws the machines, jobs and fault of a seed.

The servers run with their default settings, except that all sizes are divided by `SIZE_SCALE` and the periods of their
policies by `TIME_SCALE`. `MB` and `SECOND_US` are the scaled units, so the figures here read like real ones. Heartbeats
and elections are not scaled down.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import Enum

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.core.replica.config import RaftConfig
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import SimulationOptions
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.consensus.storage.options import WalOptions
from paramserver.server.config import NodeConfig

SIZE_SCALE, TIME_SCALE = 128, 5
MB = (1 << 20) // SIZE_SCALE
SECOND_US = 1000 * MS // TIME_SCALE
BLOCK_MB = 4
HEARTBEAT_MS = 100
"""Heartbeats would otherwise be most of a seed's events."""
AMPLE_BYTES = 1 << 40
STATE_PER_WEIGHT = 2
"""A snapshot of a model that is trained with plain SGD holds the current and the previous weights."""
SCALED_PERIODS = ("judge_ms", "prefer_after_ms", "catch_up_ms", "busy_stall_ms", "snapshot_retry_ms")


class Impairment(Enum):
    NONE = "none"
    SLOW_DISK = "slow disk"
    FILLED_VOLUME = "filled volume"
    CPU_QUOTA = "CPU quota"
    SLOW_LINK = "slow link"
    HUNG_DISK = "hung disk"
    DISK_QUOTA = "disk quota"
    PAUSES = "pauses"
    ONE_WAY_LOSS = "one-way loss"


IMPAIRMENTS = (*Impairment, Impairment.SLOW_DISK, Impairment.FILLED_VOLUME)
"""Consecutive seeds take these in turn. The length is odd, so that even and odd seeds each cover all of them."""


class Space(Enum):
    """The limit on every server's space. It is at least the documented minimum, so it is no fault."""

    AMPLE = "ample"
    SMALL_VOLUME = "small volume"
    HIDDEN_QUOTA = "hidden quota"


class Ending(Enum):
    """What happens to the impaired server after the job's speed has been measured."""

    REPAIRED = "repaired while it runs"
    RESTARTED = "repaired and restarted"
    STILL_IMPAIRED = "restarted with its fault"
    WIPED = "restarted with an empty disk"


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    model_mb: int
    ranks: int
    disk_mb_per_s: dict[NodeId, float]
    link_mb_per_s: dict[NodeId, float]
    core_mb_per_s: dict[NodeId, float]
    """The rate at which each server could store entries with a whole core."""
    space: Space
    space_mb: int
    locks: bool
    second_job: bool
    impairment: Impairment
    victim: NodeId
    slowdown: float
    """How many times slower a slow disk, a slow link or a CPU quota makes the victim."""
    pauses_s: tuple[float, float] | None
    """The length of the victim's pauses, and the time between them. Other impairments may come with pauses too."""
    lost_links: tuple[tuple[NodeId, NodeId], ...]
    ending: Ending
    compute_s: float = 0.0
    """The time for which the job computes between its steps. The servers are idle meanwhile."""

    def describe(self) -> str:
        return ", ".join(f"{name} {getattr(self, name)}" for name in self.__slots__)


def scaled_sizes[Options: (RuntimeOptions, RaftConfig, WalOptions)](options: Options) -> Options:
    """Return the options with every size divided by `SIZE_SCALE`."""
    sizes = [name for name in options.__slots__ if "_bytes" in name]
    return replace(options, **{name: getattr(options, name) // SIZE_SCALE for name in sizes})


def draw_impaired_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's cluster, which has at least three nodes. Its plan is empty, because `script` injects faults."""
    source = stream(seed, "impaired case")
    config = NodeConfig(node=1, heartbeat_ms=HEARTBEAT_MS, election_timeout_ms=4 * HEARTBEAT_MS)
    count = max(3, nodes or source.choice((3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 5, 6)))
    usual = config.runtime_options()
    runtime = replace(
        scaled_sizes(usual),
        raft=replace(scaled_sizes(usual.raft), first_election_delay_ms=usual.raft.election_timeout_ms),
        # The commands of locks and leases keep their real size.
        small_command_bytes=usual.small_command_bytes // 4,
        note_bytes_max=usual.note_bytes_max,
        stall_ms=RuntimeOptions().stall_ms,
        **{name: getattr(usual, name) // TIME_SCALE for name in SCALED_PERIODS},
    )
    options = SimulationOptions(
        runtime=runtime,
        # Every write takes at least 4 KiB, so the reserve must not shrink as much as the rest.
        # No segment is filled with zeros, which a simulated disk could not interleave with other writes.
        wal=replace(scaled_sizes(config.wal_options()), reserve_bytes=16 * MB, large_batch_bytes=1),
        snapshot_chunk_bytes=2 * MB,
        load_ms=600_000,
        heal_ms_max=30_000,
        heal_some=False,
        events_max=3_000_000,
    )
    profile = Profile(delay_us=(50, 300), sync_us=source.choice(((50, 300), (100, 1000))))
    return Case(seed=seed, nodes=count, groups=count, replicas=3, profile=profile, plan=(), options=options)


def draw_scenario(case: Case) -> Scenario:
    source, nodes = stream(case.seed, "impaired scenario"), case.node_ids
    impairment, victim = IMPAIRMENTS[case.seed % len(IMPAIRMENTS)], source.choice(nodes)
    # Each server stores three groups, whatever the size of the cluster.
    stored_mb = 3 * BLOCK_MB * source.choice((2, 2, 3))
    # A larger cluster gets slower disks, so that its seeds need no more events than the others.
    disk_mb_per_s = source.uniform(75, 105) / len(nodes)
    minimum_mb = volume_bytes_min(STATE_PER_WEIGHT * stored_mb << 20) >> 20
    return Scenario(
        model_mb=stored_mb * len(nodes) // 3,
        ranks=source.choice((1, 1, 2)),
        disk_mb_per_s={node: round(disk_mb_per_s * source.uniform(1, 1.2), 1) for node in nodes},
        link_mb_per_s={node: round(disk_mb_per_s * source.uniform(4, 12), 1) for node in nodes},
        core_mb_per_s={node: round(disk_mb_per_s * source.uniform(3, 5), 1) for node in nodes},
        space=source.choice((Space.AMPLE, Space.AMPLE, Space.AMPLE, Space.SMALL_VOLUME, Space.HIDDEN_QUOTA)),
        space_mb=round(minimum_mb * source.uniform(1.15, 1.8)),
        locks=source.random() < 0.4,
        second_job=source.random() < 0.4,
        impairment=impairment,
        victim=victim,
        slowdown=round(source.choice((source.uniform(1.5, 4), source.uniform(4, 12), source.uniform(4, 12))), 1),
        pauses_s=_draw_pauses(source, impairment),
        lost_links=_draw_lost_links(source, victim, nodes) if impairment is Impairment.ONE_WAY_LOSS else (),
        ending=source.choice(list(Ending)),
        compute_s=round(source.uniform(0.5, 2), 1) if source.random() < 1 / 3 else 0.0,
    )


def _draw_pauses(source: random.Random, impairment: Impairment) -> tuple[float, float] | None:
    if impairment is Impairment.PAUSES:
        return source.choice(((1.2, 0.2), (3, 8), (5, 5), (8, 2)))
    if impairment is Impairment.SLOW_DISK and source.random() < 0.3:
        return 2.0, 8.0
    return None


def _draw_lost_links(
    source: random.Random, victim: NodeId, nodes: tuple[NodeId, ...]
) -> tuple[tuple[NodeId, NodeId], ...]:
    """Lose what the victim sends, or what it receives, on its link to one peer or to all of them."""
    peers = [node for node in nodes if node != victim]
    chosen = peers if source.random() < 0.5 else [source.choice(peers)]
    outgoing = source.random() < 0.5
    return tuple((victim, peer) if outgoing else (peer, victim) for peer in chosen)
