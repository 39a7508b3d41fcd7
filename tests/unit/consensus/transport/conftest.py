from collections.abc import Iterator

import pytest

from tests.unit.consensus.transport.network import reserved


@pytest.fixture(autouse=True)
def ports_given_back() -> Iterator[None]:
    yield
    while reserved:
        reserved.pop().close()
