"""The servers that demo and benchmarks start here get small segments, for the reason in `tests/process/small.py`."""

from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def small_segments() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PARAMSERVER_SEGMENT_BYTES", str(8 << 20))
        yield
