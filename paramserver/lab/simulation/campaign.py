"""Runs many simulation seeds, in one or several processes, and sums their reports.

Unless the caller chooses a kind of simulation, every sixteen consecutive seeds are divided as follows:

* Six test the consensus layer alone, with clients of a simple state machine (the ledger). Five more do the same under
  constant membership changes.
* Two run training with extra stress on the Raft groups that store the weights (the data groups).
* Three run the complete system. One of these also moves replicas, and another saves, loads and deletes the model.

A seed's report does not depend on the process or the order in which it runs. An interrupted campaign returns the totals
of the finished seeds.
"""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import paramserver.consensus.simulation.case as ledgers
import paramserver.consensus.simulation.churn as churn
import paramserver.consensus.simulation.run as ledger_runs
import paramserver.lab.simulation.counting as counting
import paramserver.lab.simulation.locks as locks
import paramserver.lab.simulation.recipe as recipe
import paramserver.lab.simulation.replica_counts as replica_counts
import paramserver.lab.simulation.system as system
import paramserver.lab.simulation.tables as tables
import paramserver.lab.simulation.training as training
from paramserver.consensus.core.protocols import PAXOS, RAFT
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.paxos import on_paxos
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.shrink import Shrunk, shrink
from paramserver.lab.simulation.impaired.load import run_impaired_case
from paramserver.lab.simulation.impaired.scenario import draw_impaired_case
from paramserver.lab.simulation.impaired.script import MUST_BE_REACHED
from paramserver.lab.simulation.online.events import draw_online_case
from paramserver.lab.simulation.online.run import ONLINE_STATES, run_online_case
from paramserver.lab.simulation.online.shrinking import shrink_online_story
from paramserver.lab.simulation.stories.events import draw_story_case
from paramserver.lab.simulation.stories.run import STORY_STATES, run_story_case
from paramserver.lab.simulation.stories.shrinking import shrink_story
from paramserver.lab.simulation.unattended.run import UNATTENDED_STATES, run_unattended_case
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case
from paramserver.lab.simulation.waivers import waived
from paramserver.model.spec import Mode

LEDGER, CHURN, TRAINING, SYSTEM, RESHAPED, KEEPING = "ledger", "churn", "training", "system", "reshaped", "keeping"
LOCKS = "locks"
ELASTIC, ROUNDS, RECIPE, COUNTING = "elastic", "rounds", "recipe", "counting"
TABLES = "tables"
IMPAIRED, UNATTENDED, STORIES, ONLINE = "impaired", "unattended", "stories", "online"
SCRIPTED = {IMPAIRED: MUST_BE_REACHED, UNATTENDED: UNATTENDED_STATES, STORIES: STORY_STATES, ONLINE: ONLINE_STATES}
"""The kinds whose faults come from a script instead of a plan, and the states that their seeds must reach."""
KINDS = (
    *(LEDGER, CHURN, TRAINING, SYSTEM, RESHAPED, KEEPING, ELASTIC, ROUNDS, RECIPE, LOCKS, COUNTING, TABLES),
    *SCRIPTED,
)
WITH_FIVE_REPLICAS = (RESHAPED, UNATTENDED, STORIES, ONLINE)
"""The kinds that draw the cluster's number of replicas, and change it."""
COVERING_SEEDS = 200
"""This many seeds of a scripted kind must reach all of its states."""
OF_SIXTEEN = (
    *(LEDGER, CHURN, LEDGER, TRAINING, LEDGER, CHURN, LEDGER, SYSTEM),
    *(LEDGER, CHURN, LEDGER, TRAINING, CHURN, CHURN, KEEPING, RESHAPED),
)


def kind_of(seed: int, wanted: str = "") -> str:
    """Return `wanted` if it is set, or else the seed's default kind of simulation."""
    return wanted or OF_SIXTEEN[seed % len(OF_SIXTEEN)]


def draw_case(seed: int, *, kind: str = "", nodes: int | None = None, protocol: str = RAFT) -> Case:
    draw = {
        LEDGER: ledgers.draw_case,
        CHURN: churn.draw_churn_case,
        TRAINING: training.draw_case,
        SYSTEM: system.draw_system_case,
        RESHAPED: system.draw_reshaped_case,
        KEEPING: system.draw_system_case,
        ELASTIC: system.draw_system_case,
        ROUNDS: system.draw_system_case,
        RECIPE: system.draw_system_case,
        LOCKS: system.draw_system_case,
        COUNTING: training.draw_case,
        TABLES: tables.draw_tables_case,
        IMPAIRED: draw_impaired_case,
        UNATTENDED: draw_unattended_case,
        STORIES: draw_story_case,
        ONLINE: draw_online_case,
    }
    chosen = kind_of(seed, kind)
    if chosen in WITH_FIVE_REPLICAS and replica_counts.draws_five(seed, nodes):
        case = draw[chosen](seed, nodes=nodes or replica_counts.nodes_for_five(seed))
        case = replace(case, replicas=replica_counts.FIVE)
    else:
        case = draw[chosen](seed, nodes=nodes)
    if protocol != PAXOS:
        return case
    return replace(on_paxos(case), plan=()) if kind in SCRIPTED else on_paxos(case)


def run_case(case: Case, *, kind: str = "") -> Report:
    run: dict[str, Callable[[Case], Report]] = {
        LEDGER: ledger_runs.run_case,
        CHURN: ledger_runs.run_case,
        TRAINING: training.run_case,
        SYSTEM: system.run_system_case,
        RESHAPED: partial(system.run_system_case, reshaped=True),
        KEEPING: partial(system.run_system_case, keeping=True),
        ELASTIC: partial(system.run_system_case, mode=Mode.ELASTIC),
        ROUNDS: partial(system.run_system_case, mode=Mode.ROUNDS),
        RECIPE: recipe.run_recipe_case,
        LOCKS: locks.run_locks_case,
        COUNTING: counting.run_counting_case,
        TABLES: tables.run_tables_case,
        IMPAIRED: run_impaired_case,
        UNATTENDED: run_unattended_case,
        STORIES: run_story_case,
        ONLINE: run_online_case,
    }
    return run[kind_of(case.seed, kind)](case)


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Temporarily suppress the errors that servers log when a replica cannot run."""
    loggers = [logging.getLogger(name) for name in ("consensus", "paramserver")]
    before = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        for logger, level in zip(loggers, before, strict=True):
            logger.setLevel(level)


def run_one(seed: int, *, kind: str = "", nodes: int | None = None, protocol: str = RAFT) -> Report:
    with quiet():
        return run_case(draw_case(seed, kind=kind, nodes=nodes, protocol=protocol), kind=kind)


def shrink_one(seed: int, report: Report, *, kind: str = "", nodes: int | None = None, protocol: str = RAFT) -> Shrunk:
    """Return the smallest case found that fails in the same way as `report`."""
    case = draw_case(seed, kind=kind, nodes=nodes, protocol=protocol)
    with quiet():
        if kind == STORIES:
            return shrink_story(case, report)
        if kind == ONLINE:
            return shrink_online_story(case, report)
        if kind in SCRIPTED:  # Such a seed has no plan to shrink.
            return Shrunk(case, report, runs=0)
        return shrink(case, report, partial(run_case, kind=kind))


def describe(case: Case, report: Report, *, kind: str = "") -> str:
    """Return a run's cluster, load and faults. A scripted kind ignores the load and the faults of its case."""
    return "\n".join((case.describe_cluster(), *report.plan)) if kind in SCRIPTED else case.describe()


@dataclass(slots=True)
class Totals:
    """The sum of all reports so far."""

    seeds: int = 0
    events: int = 0
    simulated_ms: int = 0
    operations_checked: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    kinds: Counter[str] = field(default_factory=Counter)
    """The number of seeds of each kind of simulation."""
    failed: list[Report] = field(default_factory=list)
    """The reports of the failed seeds, in no particular order."""

    def add(self, report: Report, *, kind: str = "") -> None:
        self.seeds += 1
        self.kinds[kind_of(report.seed, kind)] += 1
        self.events += report.events
        self.simulated_ms += report.simulated_ms
        self.operations_checked += report.operations_checked
        self.faults.update(report.faults)
        self.counts.update(report.counts)
        if not report.ok:
            self.failed.append(report)

    def reached(self) -> dict[str, int]:
        """Return how often the seeds of a scripted kind have reached each of its states."""
        return {name: self.counts[name] for kind, names in SCRIPTED.items() if self.kinds[kind] for name in names}

    def unreached(self) -> list[str]:
        """Return the states that no seed has reached, if there were enough seeds to expect all of them."""
        enough = any(self.kinds[kind] >= COVERING_SEEDS for kind in SCRIPTED)
        return [name for name, count in self.reached().items() if enough and not count]

    def waived(self) -> dict[str, int]:
        """Return how often each check was waived."""
        return waived(self.counts)

    def as_json(self, wall_s: float) -> dict[str, object]:
        return {
            "seeds": self.seeds,
            "events": self.events,
            "simulated_hours": round(self.simulated_ms / 3_600_000, 4),
            "faults": dict(sorted(self.faults.items())),
            "operations_checked": self.operations_checked,
            "violations": len(self.failed),
            "failed_seeds": sorted(report.seed for report in self.failed),
            "wall_s": round(wall_s, 2),
            "simulated_to_real": round(self.simulated_ms / 1000 / wall_s, 2) if wall_s else 0.0,
            "kinds": dict(sorted(self.kinds.items())),
            **({"reached": self.reached(), "unreached": self.unreached()} if self.reached() else {}),
            **({"waived": self.waived()} if self.reached() or self.waived() else {}),
        }


def _begin_worker() -> None:
    """Ignore Ctrl-C in a pool process. The terminal sends it to all processes, and only the parent should handle it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def reports(
    seeds: Sequence[int], *, kind: str = "", nodes: int | None = None, jobs: int = 1, protocol: str = RAFT
) -> Iterator[Report]:
    """Yield each seed's report as it finishes."""
    run = partial(run_one, kind=kind, nodes=nodes, protocol=protocol)
    if jobs == 1:
        yield from map(run, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, initializer=_begin_worker) as pool:
        yield from pool.imap_unordered(run, seeds)


def campaign(
    seeds: Sequence[int],
    *,
    kind: str = "",
    nodes: int | None = None,
    jobs: int = 1,
    protocol: str = RAFT,
    progress: Callable[[Totals, Report], None] | None = None,
) -> tuple[Totals, float, bool]:
    """Run the seeds, and return (totals, elapsed seconds, whether the campaign was interrupted)."""
    totals, started, interrupted = Totals(), time.monotonic(), False
    try:
        for report in reports(seeds, kind=kind, nodes=nodes, jobs=jobs, protocol=protocol):
            totals.add(report, kind=kind)
            if progress is not None:
                progress(totals, report)
    except KeyboardInterrupt:
        interrupted = True
    return totals, time.monotonic() - started, interrupted
