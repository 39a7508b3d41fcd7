from __future__ import annotations

from collections.abc import Iterator

import pytest

from paramserver.lab.cluster import Cluster


@pytest.fixture(scope="session")
def servers() -> Iterator[str]:
    """The addresses of three real servers that no test kills."""
    with Cluster() as cluster:
        yield cluster.endpoints


@pytest.fixture(scope="module")
def one_server() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.endpoints
