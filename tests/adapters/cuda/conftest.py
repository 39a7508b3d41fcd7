"""The tests of this directory need a CUDA device, so only `make test-cuda` runs them."""

from pathlib import Path

import pytest

from tests.adapters.torch.conftest import servers  # noqa: F401


def pytest_itemcollected(item):
    if Path(__file__).parent in item.path.parents:
        item.add_marker(pytest.mark.cuda)
