import contextlib
import importlib.util
import multiprocessing
import os
import sys
import zlib
from collections import defaultdict

import pytest

from tests.adapters import devices  # simulated devices must exist before a test imports PyTorch
from tests.adapters.forked import python


def pytest_configure(config):
    config.addinivalue_line("markers", "cuda: make test-cuda runs this test on a CUDA device")
    config.addinivalue_line("markers", "replicated: in this module, the fixture `servers` has three servers")
    config.addinivalue_line("markers", "libraries: needs more than PyTorch, so make test-newest-python omits it")
    os.environ.setdefault("PARAMSERVER_SEGMENT_BYTES", str(8 << 20))  # Each server would first zero 64 MiB files.
    # From Python 3.14, a DataLoader's workers come from this server, and each would import PyTorch again.
    multiprocessing.set_forkserver_preload(["tests.adapters.torch.runs", "pytest"])
    has_gpus = devices.CUDA and not devices.SIMULATED  # A fork cannot use its parent's CUDA context.
    if python.VARIABLE not in os.environ and importlib.util.find_spec("torch") and not has_gpus:
        if not config.getoption("--no-forks"):
            config.add_cleanup((stack := contextlib.ExitStack()).close)
            stack.enter_context(python.serving(os.environ.get("PRELOAD", "").split()))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Let the cases of a test that runs on both devices alternate between the CPU and the simulated GPU.

    CI thus runs every case once, and every test on both devices. The repetitions are long. A real GPU gets all cases.
    A costly test with a single case can be marked `cuda(only=True)`, so that CI omits it on the CPU.
    The marks of tests/sampling.py then select among the cases of each device.
    """
    if devices.CUDA and not devices.SIMULATED:
        return
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("cuda") and not item.get_closest_marker("long") and item.path.parent.name != "cuda":
            tests[item.path, item.originalname].append(item)
    for (_, name), cases in tests.items():
        if cases[0].get_closest_marker("cuda").kwargs.get("only") and not devices.CUDA:
            cases[0].add_marker(pytest.mark.long)
        for at, item in enumerate(cases if len(cases) > 1 else ()):
            # Unlike `at % 2`, the parity of the bits does not tie one value of an on/off parameter to one device.
            if (at.bit_count() + zlib.crc32(name.encode())) % 2 != devices.CUDA:
                item.add_marker(pytest.mark.long)


def pytest_report_header():
    return f"device: {devices.DEVICE}{' (simulated)' * devices.SIMULATED}" if devices.CUDA else None


@pytest.fixture(autouse=True)
def exit_failures():
    """Yield a function that lists why runs would make this process fail. They must not change pytest's exit code."""

    def failures():
        return getattr(sys.modules.get("paramserver.worker.adapters.pytorch.run.job.outcome"), "_failures", {})

    yield lambda: list(failures().values())
    failures().clear()


@pytest.fixture(autouse=devices.CUDA)
def first_device_is_current():
    """Reset the current device. Lightning and Transformers change it, which could hide a bug in the next test."""
    yield
    import torch

    torch.cuda.set_device(0)
