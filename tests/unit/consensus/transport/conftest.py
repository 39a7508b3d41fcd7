"""Releases the loopback ports that each transport test reserved."""

from collections.abc import Iterator

import pytest

from tests.unit.consensus.transport.network import reserved


@pytest.fixture(autouse=True)
def release_reserved_ports() -> Iterator[None]:
    yield
    while reserved:
        reserved.pop().close()
