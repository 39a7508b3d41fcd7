"""Draws the machines, the model and the episodes of a seed. Its delays are scaled down, so a repair takes seconds."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import SimulationOptions
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.unattended.history import DELETE, MODES, STEP, WITH_TABLES, WRITE
from paramserver.server.config import NodeConfig

KIB = 1024
HEARTBEAT_MS, ELECTION_TIMEOUT_MS = 200, 500
HEAL_AFTER_S = 3
JUDGE_MS = 15_000
SEGMENT_BYTES = 64 * KIB
LEASE_MS = 60_000
"""No lease expires, because that would change the history of an elastic job."""
RUNS = ((STEP,), (STEP,), (STEP,), (STEP, WRITE), (STEP, DELETE), (STEP, WRITE, DELETE, WRITE))
"""The job's ticks are drawn from these. It never pauses between two edits."""
RUNS_MAX = 1000
ZONES = "abc"
TWO_ZONES_SHARE = 0.3


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a server runs, and how it is started. A small server has no memory for any model."""

    zone: str = ""
    machine: str = "the only machine"
    joins_automatically: bool = False
    is_small: bool = False

    def __str__(self) -> str:
        return f"{self.zone}/{self.machine}" + " (automatic)" * self.joins_automatically + " (small)" * self.is_small


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    mode: str
    places: tuple[Place, ...]
    founders: int
    """The number of servers that start with replicas. The others are spares."""
    episodes: tuple[str, ...] = ()
    """The names of the episodes to run. If this is empty, `episodes.draw` chooses them as the run proceeds."""
    kinds: tuple[str, ...]
    """What the job does at each tick."""

    def describe(self) -> str:
        return f"mode {self.mode}, {self.founders} founders, servers on {', '.join(map(str, self.places))}"


def draw_unattended_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's cluster, which has at least three nodes. Its plan is empty, because episodes inject faults."""
    source = stream(seed, "unattended case")
    count = max(3, nodes or source.choice((3, 4, 4, 4, 5, 5, 5, 6, 6)))
    usual = NodeConfig(heartbeat_ms=HEARTBEAT_MS, election_timeout_ms=ELECTION_TIMEOUT_MS).runtime_options()
    runtime = replace(
        usual,
        raft=replace(usual.raft, first_election_delay_ms=ELECTION_TIMEOUT_MS),
        tick_ms=HEARTBEAT_MS // 2,
        judge_ms=JUDGE_MS,
        snapshot_log_bytes_min=source.choice((32, 1024)) * KIB,
        snapshot_log_multiple=1,
        snapshot_log_multiple_min=1,
        snapshot_extra_log_bytes=0,
        keep_bytes_max=4 * KIB,
    )
    options = SimulationOptions(runtime=runtime, load_ms=900_000, events_max=3_000_000)
    profile = Profile(delay_us=(MS, 8 * MS), sync_us=source.choice(((MS, 4 * MS), (4 * MS, 40 * MS))))
    groups = source.choice((2, 2, 2, 2, 2, 3, 4))
    return Case(seed=seed, nodes=count, groups=groups, replicas=3, profile=profile, plan=(), options=options)


def draw_scenario(case: Case) -> Scenario:
    """Consecutive seeds take the modes in turn."""
    source, mode = stream(case.seed, "unattended scenario"), list(MODES)[case.seed % len(MODES)]
    founders = source.choice((3, 3, case.nodes, source.randint(3, case.nodes)))
    return Scenario(
        mode=mode,
        places=_draw_places(source, case.nodes, founders),
        founders=founders,
        kinds=draw_kinds(case.seed, mode),
    )


def draw_kinds(seed: int, mode: str) -> tuple[str, ...]:
    runs = stream(seed, "unattended ticks").choices(RUNS if mode in WITH_TABLES else RUNS[:1], k=RUNS_MAX)
    return tuple(kind for run in runs for kind in run)


def _draw_places(source: random.Random, count: int, founders: int) -> tuple[Place, ...]:
    """Neighboring numbers often share a zone or a machine, which the first placement ignores."""
    domains = [*ZONES, *source.choices(ZONES, k=count - len(ZONES))]
    if source.random() < 0.5:
        domains.sort()
    layouts = (
        [Place() for _ in domains],
        [Place(machine=domain) for domain in domains],
        [Place(machine=str(number)) for number in range(count)],
        [Place(zone=domain, machine=f"{domain}{source.choice('12')}") for domain in domains],
    )
    automatic_from = source.choice((0, founders, count, count))
    places = tuple(
        replace(place, joins_automatically=at >= automatic_from, is_small=at >= founders and source.random() < 0.15)
        for at, place in enumerate(source.choice(layouts))
    )
    if source.random() < TWO_ZONES_SHARE:
        return tuple(replace(place, zone=place.zone.replace("c", "b")) for place in places)
    return places
