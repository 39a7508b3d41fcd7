from __future__ import annotations

from collections.abc import Iterator

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.every_group import EveryGroupCluster


@pytest.fixture(scope="module")
def servers(request: pytest.FixtureRequest) -> Iterator[str]:
    """The addresses of real servers with three data groups, which no test kills.

    Replicas would triple the CPU time of most tests, so only a module that is marked `replicated` gets them.
    """
    nodes = 3 if request.node.get_closest_marker("replicated") else 1
    with EveryGroupCluster(nodes, options=ServerOptions(flags=("--groups", "3"))) as cluster:
        yield cluster.endpoints


@pytest.fixture(scope="module")
def one_server() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.endpoints
