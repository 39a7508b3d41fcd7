"""Divides a sweep between CI and `make test-long`.

The functions divide a list of values. Two marks divide the cases that pytest has collected, so they also work with
several parameters, with `ids=`, and across tests. Both select other cases at each commit, and make the rest long:

- `@pytest.mark.rotating(2)` keeps two cases. With `among="NAME"`, all tests of one target with that name share them.
- `@pytest.mark.each_value` keeps enough cases to use each value of each parameter, but not each combination.

Do not mark a test that a mutation names, unless all its cases catch the mutation.
"""

import itertools
import os
import random
import subprocess
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

SEED_VARIABLE = "PARAMSERVER_TEST_SAMPLE"


@cache
def seed():
    """Return the text that selects the rotating samples. By default, it is the current commit."""
    if not (found := os.environ.get(SEED_VARIABLE)):
        command = ["git", "rev-parse", "--short=8", "HEAD"]
        found = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True, check=False).stdout
    return found.strip() or "0"


def how_to_repeat():
    return f"rotating samples: to repeat them, set {SEED_VARIABLE}={seed()}"


def shuffled(values):
    """Return `values` in an order that differs at each commit."""
    return random.Random(seed()).sample(list(values), len(values))


def rotating(values, count):
    """Like `sample`, but CI runs other values at each commit. Use it only if all values pass at a similar cost."""
    return sample(shuffled(values), count)


def sample(values, count, rest=pytest.mark.long):
    """Return `values` as parameters of a test. All but the first `count` get the mark `rest`."""
    return [pytest.param(one, marks=[rest] * (at >= count)) for at, one in enumerate(values)]


def pairs(first, second):
    """Return all pairs as parameters of a test. CI runs each value of both lists, but not with every partner."""
    kept = {(at % len(first), at % len(second)) for at in range(max(len(first), len(second)))}
    return [
        pytest.param(one, other, marks=[pytest.mark.long] * ((row, column) not in kept))
        for (row, one), (column, other) in itertools.product(enumerate(first), enumerate(second))
    ]


def covering(cases):
    """Return few of a test's cases, which together have every value of every parameter."""
    # Values need not be hashable, but the cases of a product share them.
    missing = {case: {(name, id(value)) for name, value in case.callspec.params.items()} for case in cases}
    kept = []
    while any(missing.values()):
        best = max(missing, key=lambda case: len(missing[case]))
        kept.append(best)
        missing = {case: values - missing[best] for case, values in missing.items()}
    return kept


def apply_marks(items):
    """Mark the cases that `rotating` and `each_value` omit at this commit as long. Long cases stay long."""
    groups = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("rotating") or item.get_closest_marker("each_value")
        if mark and not item.get_closest_marker("long"):
            groups[mark.kwargs.get("among") or item.nodeid.partition("[")[0]].append(item)
    for name, cases in groups.items():
        # The name keeps similar tests from all selecting the same value, such as the same kind of process group.
        random.Random(f"{seed()} {name}").shuffle(cases)
        mark = cases[0].get_closest_marker("rotating")
        kept = cases[: mark.args[0]] if mark else covering(cases)
        for case in cases:
            if case not in kept:
                case.add_marker(pytest.mark.long)
