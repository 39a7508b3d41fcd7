"""Searches for the seeds that a test needs.

Any change of a timer or a message shifts the run of every seed, so no test may rely on one seed to reach its case.
Choose the workload so that at least one seed in ten reaches the case. The search is then short, and does not fail by
chance.
"""

import hashlib
import os
from collections import Counter

import pytest

from paramserver.lab.simulation.campaign import quiet
from tests.simulation import parent, search

SEEDS = range(100)


def run_until(run, *cases, times=1, seeds=SEEDS):
    """Call `run(seed)` until each case has occurred in `times` seeds. Fail if a run fails, or if the seeds run out.

    A case is the name of a counter or a fault in the report, or a tuple of names that must occur in the same run.
    Raise `times` if a run with the case reveals a bug only sometimes. Returns the sum of all counters and faults.
    """
    totals, reached = Counter(), Counter()
    for seed in seeds:
        with quiet():
            report = run(seed)
        report.raise_if_failed()
        counts = Counter(report.counts) + Counter(report.faults)
        totals += counts
        reached.update(case for case in cases if _has_occurred(case, counts))
        if all(reached[case] >= times for case in cases):
            return totals
    missing = [case for case in cases if reached[case] < times]
    pytest.fail(f"too few seeds reached {missing}; each case must occur in {times}")


def _has_occurred(case, counts):
    names = [case] if isinstance(case, str) else case
    return all(counts[name] for name in names)


def find_failure(run, message="", *, seeds=SEEDS):
    """Return the first report whose failure contains `message`. Use it to show that a simulation detects a bug."""
    for seed in seeds:
        with quiet():
            report = run(seed)
        if not report.ok and message in report.failure:
            return report
    pytest.fail(f"no seed failed with {message!r}" if message else "no seed failed")


def new_seeds(name, *before):
    """Return parameters of a test: the values `before`, and a seed that differs for each commit and each `name`.

    Set `PARAMSERVER_TEST_SEEDS` to a seed or to `FIRST:END` to choose the seeds. They are not replayed on the parent.
    """
    if chosen := os.environ.get(parent.SEEDS_VARIABLE):
        first, _, end = chosen.partition(":")
        return [pytest.param(*before, seed) for seed in range(int(first), int(end or int(first) + 1))]
    seed = int.from_bytes(hashlib.sha256(f"{search.committed_tree()} {name}".encode()).digest()[:4])
    return [pytest.param(*before, seed, marks=pytest.mark.new_seed(seed))]
