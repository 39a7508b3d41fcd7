"""Divides a sweep between CI and `make test-long`.

The functions divide a list of values. Two marks divide the cases that pytest has collected, so they also work with
several parameters, with `ids=`, and across tests. Both select other cases at each commit, and make the rest long:

- `@pytest.mark.rotating(2)` keeps two cases. With `among="NAME"`, all tests of one target with that name share them.
- `@pytest.mark.each_value` keeps enough cases to use each value of each parameter, but not each combination.

The number of commits selects the cases. If CI keeps k of n cases, any n / k consecutive commits (rounded up) run all of
them. `each_value` runs all n combinations within n commits.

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

TURN_VARIABLE = "PARAMSERVER_TEST_SAMPLE"


@cache
def git(*words):
    """Return Git's output, or "" outside a repository."""
    done = subprocess.run(["git", *words], cwd=Path(__file__).parent, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""


def turn():
    """Return the number that selects the rotating samples. By default, it is the number of commits."""
    return int(os.environ.get(TURN_VARIABLE) or git("rev-list", "--count", "HEAD") or 0)


def how_to_repeat():
    return f"rotating samples: to repeat them, set {TURN_VARIABLE}={turn()}"


def rotated(values, count):
    """Return `values` in an order that advances by `count` at each commit."""
    values = list(values)
    first = turn() * count % len(values)
    return values[first:] + values[:first]


def rotating(values, count):
    """Like `sample`, but CI runs other values at each commit. Use it only if all values pass at a similar cost."""
    return sample(rotated(values, count), count)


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
        cases.sort(key=lambda case: case.nodeid)
        random.Random(name).shuffle(cases)
        mark = cases[0].get_closest_marker("rotating")
        kept = rotated(cases, mark.args[0])[: mark.args[0]] if mark else covering(rotated(cases, 1))
        for case in cases:
            if case not in kept:
                case.add_marker(pytest.mark.long)
