"""Divides a sweep between CI and `make test-long`."""

import itertools
import os
import random
import subprocess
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
