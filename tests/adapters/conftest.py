import pytest

from tests.adapters import devices  # simulated devices must exist before a test imports PyTorch


def pytest_configure(config):
    config.addinivalue_line("markers", "cuda: make test-cuda runs this test on a CUDA device")


def pytest_report_header():
    return f"device: {devices.DEVICE}{' (simulated)' * devices.SIMULATED}" if devices.CUDA else None


@pytest.fixture(autouse=devices.CUDA)
def first_device_is_current():
    """Reset the current device. Lightning and Transformers change it, which could hide a bug in the next test."""
    yield
    import torch

    torch.cuda.set_device(0)
