"""Divides a sweep between CI and `make test-long`."""

import pytest


def sample(values, count):
    """Return `values` as parameters of a test. All but the first `count` are long."""
    return [pytest.param(one, marks=[pytest.mark.long] * (at >= count)) for at, one in enumerate(values)]
