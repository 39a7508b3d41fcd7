"""Divides a sweep between CI and `make test-long`."""

import itertools

import pytest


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
