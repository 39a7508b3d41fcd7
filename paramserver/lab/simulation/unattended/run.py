"""Runs one seed: a month with faults, and then its aftermath."""

from __future__ import annotations

import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.unattended.aftermath import Aftermath
from paramserver.lab.simulation.unattended.backups import SOURCES
from paramserver.lab.simulation.unattended.faults import DURING_REPAIR, FAULT_KINDS, TARGET_LOST
from paramserver.lab.simulation.unattended.history import MODES, History
from paramserver.lab.simulation.unattended.month import Month
from paramserver.lab.simulation.unattended.scenario import draw_scenario

UNATTENDED_STATES = (
    *FAULT_KINDS,
    *(fault + DURING_REPAIR for fault in FAULT_KINDS),
    *TARGET_LOST.values(),
    *("too few servers", "redundancy restored", "voters replaced", "voters dropped", "snapshots sent"),
    *("ticks during a repair", "backups during a repair", "backups during a tick"),
    *("backups of a job that died in a step", "rescues from different ages", "rescues that omit the model"),
    *("half steps restored", "half pushes restored"),
    *(f"{source} restored: {mode}" for source in SOURCES for mode in MODES),
)
"""The counters that a sweep must reach."""


def run_unattended_case(case: Case) -> Report:
    """Run the seed's scenario. The same case always gives the same report and trace hash."""
    scenario = draw_scenario(case)
    with tempfile.TemporaryDirectory(prefix="paramserver-sim-") as directory:
        root = Path(directory)
        history = History(case.seed, scenario.kinds, root)
        month = Month(case, scenario, history, root)
        report = month.run()
        if report.ok:
            report = _joined(report, Aftermath(case, month, scenario.mode, history).run())
    return replace(report, plan=(scenario.describe(),))


def _joined(month: Report, aftermath: Report) -> Report:
    return replace(
        month,
        failure=aftermath.failure,
        trace="\n".join(filter(None, (month.trace, aftermath.trace))),
        events=month.events + aftermath.events,
        operations_checked=aftermath.operations_checked,
        counts=dict(Counter(month.counts) + Counter(aftermath.counts)),
    )
