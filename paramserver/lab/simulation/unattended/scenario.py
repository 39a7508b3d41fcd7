"""Draws the cluster and the model of a seed. Its delays are scaled down, so that a repair takes seconds."""

from __future__ import annotations

from dataclasses import dataclass, replace

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import SimulationOptions
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.unattended.history import DELETE, MODES, STEP, WITH_TABLES, WRITE
from paramserver.server.config import NodeConfig

KIB = 1024
HEARTBEAT_MS, ELECTION_TIMEOUT_MS = 200, 500
HEAL_AFTER_S = 0.8
LEASE_MS = 30_000
"""No lease expires, because that would change the history of an elastic job."""
RUNS = ((STEP,), (STEP,), (STEP,), (STEP, WRITE), (STEP, DELETE), (STEP, WRITE, DELETE, WRITE))
"""The job's ticks are drawn from these. It never pauses between two edits."""
RUNS_MAX = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    mode: str
    founders: int
    """The number of nodes that start with replicas. The others are spares."""
    faults: int
    kinds: tuple[str, ...]
    """What the job does at each tick."""

    def describe(self) -> str:
        return f"mode {self.mode}, {self.founders} nodes with replicas, {self.faults} faults"


def draw_unattended_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's cluster, which has at least three nodes. Its plan is empty, because `faults` injects them."""
    source = stream(seed, "unattended case")
    count = max(3, nodes or source.choice((3, 4, 4, 4, 4, 5, 5, 6)))
    usual = NodeConfig(node=1, heartbeat_ms=HEARTBEAT_MS, election_timeout_ms=ELECTION_TIMEOUT_MS).runtime_options()
    runtime = replace(
        usual,
        raft=replace(usual.raft, first_election_delay_ms=ELECTION_TIMEOUT_MS),
        tick_ms=HEARTBEAT_MS // 2,
        snapshot_log_bytes_min=source.choice((32, 1024)) * KIB,
        snapshot_log_multiple=1,
        snapshot_log_multiple_min=1,
        keep_bytes_max=4 * KIB,
    )
    options = SimulationOptions(runtime=runtime, load_ms=600_000, heal_some=False)
    profile = Profile(delay_us=(MS, 8 * MS), sync_us=source.choice(((MS, 4 * MS), (4 * MS, 40 * MS))))
    groups = source.choice((2, 2, 2, 2, 3))
    return Case(seed=seed, nodes=count, groups=groups, replicas=3, profile=profile, plan=(), options=options)


def draw_scenario(case: Case) -> Scenario:
    """Consecutive seeds take the modes in turn."""
    source, mode = stream(case.seed, "unattended scenario"), list(MODES)[case.seed % len(MODES)]
    runs = RUNS if mode in WITH_TABLES else RUNS[:1]
    return Scenario(
        mode=mode,
        founders=source.choice((case.nodes, case.nodes, source.randint(3, case.nodes))),
        faults=source.choice((1, 1, 2, 2, 3)),
        kinds=tuple(kind for run in source.choices(runs, k=RUNS_MAX) for kind in run),
    )
