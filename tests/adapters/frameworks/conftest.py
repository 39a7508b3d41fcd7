import multiprocessing

import pytest


@pytest.fixture(scope="session", autouse=True)
def loaders_start_with_the_frameworks():
    """Otherwise, each process of a DataLoader would import them again."""
    helpers = "tests.adapters.frameworks.lightning_job", "tests.adapters.frameworks.transformers_helpers"
    multiprocessing.set_forkserver_preload([*helpers, "pytest"])
