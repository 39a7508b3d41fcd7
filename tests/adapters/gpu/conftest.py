"""Runs the tests of this directory on a GPU or, under `python -m tests.softgpu`, on the software device."""

import gc

import pytest

from tests.softgpu import control


def pytest_collection_modifyitems(config, items):
    """A GPU cannot serve the tests that observe the software device or inject errors into it."""
    if not control.ACTIVE:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("softgpu")])
        items[:] = [item for item in items if not item.get_closest_marker("softgpu")]


@pytest.fixture(autouse=True)
def clean_device(tmp_path_factory, monkeypatch):
    """Give each test an idle device, and fail the test if it or one of its subprocesses causes a race."""
    import cupy

    log = tmp_path_factory.mktemp("races") / "log"
    log.touch()
    monkeypatch.setenv("SOFTGPU_RACE_LOG", str(log))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    if control.ACTIVE:
        control.clear_counts()
    yield log
    if control.ACTIVE:
        control.settle()  # A race is noticed only when its second operation runs.
        control.set_eager(False)
    for number in reversed(range(cupy.cuda.runtime.getDeviceCount())):
        cupy.cuda.Device(number).use()
        cupy.cuda.Stream.null.use()
    gc.collect()  # Freeing page-locked memory waits for the device, which would disturb a later test.
    if races := sorted(set(log.read_text().splitlines())):
        pytest.fail("a race between streams: " + "; ".join(races), pytrace=False)
