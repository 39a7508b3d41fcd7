"""Functional tests of `benchmarks.server_cpu` and `benchmarks.small_requests`."""

import pytest

from benchmarks import server_cpu, small_requests
from benchmarks.common.results import ROOT
from paramserver.lab.cluster import Cluster

pytestmark = pytest.mark.long


def test_both_clusters_take_the_same_turns():
    found = server_cpu.measure(server_cpu.Workload("tiny", 1, 3, rows=100), ROOT, peers=False)
    assert [(one["steps"], len(one["cpu_ms"])) for one in found.values()] == [(15, 5)] * 2
    assert server_cpu.cpu_ratio(found["current"], found["earlier"]) > 0


def test_small_requests_can_be_repeated_on_one_cluster():
    with Cluster(1) as cluster:
        for _ in range(2):
            assert small_requests.small_requests(cluster.endpoints, 2).keys() == small_requests.REQUESTS.keys()
