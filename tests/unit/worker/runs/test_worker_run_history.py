"""Which versions of a run in files expire."""

from __future__ import annotations

from itertools import pairwise

import pytest

from paramserver.model.run_versions import REVISION
from paramserver.worker.publish.runs.history import KEEP, History, Version, named, rolled_back, thinned


def version(step, *names):
    return Version(step, 1, 0.0, "", f"{step}-1-00", names)


@pytest.mark.parametrize("count", [20, 100, 1000])
def test_the_kept_versions_are_the_newest_two_and_older_ones_at_growing_distances(count):
    versions = []
    for step in range(1, count + 1):
        versions = thinned(named([*versions, version(step)], f"{step}-1-00", ["early"] * (step == 3), None), KEEP)
    ages = [count - one.step for one in reversed(versions) if not one.names]
    assert (len(ages), ages[:2], versions[0]) == (KEEP, [0, 1], version(3, "early"))
    gaps = [older - newer for newer, older in pairwise(ages)]
    assert gaps[0] < gaps[-1]
    assert count / 10 < ages[-1] < count


def test_the_published_number_increases_when_the_step_does_not():
    history = History("place", "run").next([version(5), version(9, "late")])
    back = history.next(rolled_back(history.versions, version(5)))
    assert [history.number, back.number, back.next([version(6)]).number] == [9, REVISION + 5, REVISION + 6]
    assert back.versions == (version(9, "late"), version(5))
