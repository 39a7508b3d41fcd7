"""A functional test of `benchmarks.small_requests`."""

import pytest

from benchmarks import small_requests
from paramserver.lab.cluster import Cluster

pytestmark = pytest.mark.long


def test_small_requests_can_be_repeated_on_one_cluster():
    with Cluster(1) as cluster:
        for _ in range(2):
            assert small_requests.small_requests(cluster.endpoints, 2).keys() == small_requests.REQUESTS.keys()
