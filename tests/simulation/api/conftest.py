"""Gives each test a simulated cluster of its own, and runs the test inside that simulation."""

from contextlib import closing
from functools import partial

import pytest

from tests.process.every_group import divide_all_tables
from tests.simulation.api.cluster import SimulatedCluster


@pytest.fixture
def cluster(monkeypatch):
    divide_all_tables(monkeypatch.setattr)
    with closing(SimulatedCluster()) as simulated:
        simulated.run(simulated.start)
        yield simulated


@pytest.fixture
def client(cluster):
    return cluster.run(cluster.connect)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    test, cluster = pyfuncitem.obj, pyfuncitem.funcargs["cluster"]
    pyfuncitem.obj = lambda **fixtures: cluster.run(partial(test, **fixtures))
    try:
        return (yield)
    finally:
        pyfuncitem.obj = test
