"""Ranks that pass different initial values get those of rank 0, or a warning (M3 initial-values-once)."""

import itertools

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster

NAMES = (f"initial-{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def client():
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def opened(client, name, rank, value, *, lazy=False):
    values = {"same": np.full(2, 0.1, np.float32), "w": np.full(3, value, np.float32)}
    options = {"optimizer": paramserver.sgd(1.0), "ranks": 2, "rank": rank, "weights_codec": "bf16"}
    return client.model(name, values, initial=(lambda: values) if lazy else values, **options)


@pytest.mark.parametrize(("first", "lazy"), [(0, False), (1, False), (1, True)])
def test_a_rank_warns_if_its_values_are_ignored(client, caplog, first, lazy):
    with opened(client, name := next(NAMES), first, 1, lazy=lazy), opened(client, name, 1 - first, 2, lazy=lazy):
        (message,) = caplog.messages
    assert (
        f"ignores the initial values of rank {1 - first}, because another client sent other values for 'w' " in message
    )


def test_equal_values_and_a_restart_cause_no_warning(client, caplog):
    with opened(client, name := next(NAMES), 1, 0.1), opened(client, name, 0, 0.1):
        pass
    opened(client, name, 0, 2).close()
    assert not caplog.messages
