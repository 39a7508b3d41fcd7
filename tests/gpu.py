"""The pytest plugin for tests that need CuPy. `make test-gpu` selects them, and all other targets omit them.

A test that is marked `cupy` runs on a GPU or on the software device. A test that is marked `softgpu` observes the
software device or injects errors into it, so a GPU cannot serve it.
"""

import gc
import os

import pytest

SOFTWARE_DEVICE = "SOFTGPU_ACTIVE" in os.environ
HAS_CUPY = SOFTWARE_DEVICE or "PARAMSERVER_GPU" in os.environ


def pytest_configure(config):
    config.addinivalue_line("markers", "cupy: make test-gpu runs it with the real CuPy")
    config.addinivalue_line("markers", "softgpu: make test-gpu runs it only on the software device")


def pytest_collection_modifyitems(config, items):
    available = {"cupy": HAS_CUPY, "softgpu": SOFTWARE_DEVICE}
    omitted = {item for item in items for mark in item.iter_markers() if not available.get(mark.name, True)}
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


@pytest.fixture(autouse=HAS_CUPY)
def race_log(tmp_path_factory, monkeypatch):
    """Leave the devices idle after each test, and fail the test if it or one of its subprocesses has caused a race."""
    import cupy

    from tests.softgpu import control

    log = tmp_path_factory.getbasetemp() / "races"
    log.write_text("")
    monkeypatch.setenv("SOFTGPU_RACE_LOG", str(log))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    if SOFTWARE_DEVICE:
        control.clear_counts()
    yield log
    if SOFTWARE_DEVICE:
        control.settle()  # A race is noticed only when its second operation runs.
        control.set_eager(False)
    for number in reversed(range(cupy.cuda.runtime.getDeviceCount())):
        cupy.cuda.Device(number).use()
        cupy.cuda.Stream.null.use()
    gc.collect()  # Freeing page-locked memory waits for the device, which would disturb a later test.
    if races := sorted(set(log.read_text().splitlines())):
        pytest.fail("a race between streams: " + "; ".join(races), pytrace=False)
