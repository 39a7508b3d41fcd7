"""Runs one seed: a run with faults, and then its verification."""

from __future__ import annotations

import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.impaired.scenario import Impairment
from paramserver.lab.simulation.replica_counts import CHANGES
from paramserver.lab.simulation.unattended.backups import SOURCES
from paramserver.lab.simulation.unattended.episodes import EPISODES
from paramserver.lab.simulation.unattended.faulty_run import FaultyRun
from paramserver.lab.simulation.unattended.history import MODES, History
from paramserver.lab.simulation.unattended.scenario import Scenario, draw_scenario
from paramserver.lab.simulation.unattended.verification import Verification

UNATTENDED_STATES = (
    *EPISODES,
    *CHANGES,
    *(f"impairment: {one.value}" for one in Impairment if one is not Impairment.NONE),
    *("a server is killed", "a machine vanishes", "a repair's target fails", "a death beside an impairment"),
    *("clusters founded by init", "a new machine joins", "nodes expired", "directories set aside"),
    *("too few servers", "redundancy restored", "voters moved", "voters rebuilt", "voters added", "snapshots sent"),
    *("ticks during a repair", "backups during a repair", "backups during a tick"),
    *("backups of a job that died in a step", "rescues from different ages", "rescues that omit the model"),
    *("half steps restored", "half pushes restored"),
    *(f"{source} restored: {mode}" for source in SOURCES for mode in MODES),
)
"""The counters that a sweep must reach."""


def run_unattended_case(case: Case, scenario: Scenario | None = None) -> Report:
    """Run a scenario, or else the seed's own. The same arguments always give the same report and trace hash."""
    scenario = scenario or draw_scenario(case)
    with tempfile.TemporaryDirectory(prefix="paramserver-sim-") as directory:
        root = Path(directory)
        history = History(case.seed, scenario.kinds, root)
        faulty = FaultyRun(case, scenario, history, root)
        report = faulty.run()
        if report.ok:
            report = _joined(report, Verification(case, faulty, scenario.mode, history).run())
    return replace(report, plan=(scenario.describe(),))


def _joined(faulty: Report, verification: Report) -> Report:
    return replace(
        faulty,
        failure=verification.failure,
        trace="\n".join(filter(None, (faulty.trace, verification.trace))),
        events=faulty.events + verification.events,
        operations_checked=verification.operations_checked,
        counts=dict(Counter(faulty.counts) + Counter(verification.counts)),
    )
