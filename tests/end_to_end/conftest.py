"""Gives the servers of the demo and benchmarks small log segments. `tests/process/small.py` explains why."""

from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def small_segments() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PARAMSERVER_SEGMENT_BYTES", str(8 << 20))
        yield
