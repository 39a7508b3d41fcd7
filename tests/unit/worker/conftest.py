"""What several tests of the worker need."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.unit.skipping import Clock
from tests.unit.worker.client_time import skip_client_waits


@pytest.fixture
def interruptible() -> Iterator[None]:
    """SIGINT raises KeyboardInterrupt here, also where tests run in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def client_time(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """No deadline passes because the machine is busy, and none is waited for."""
    return skip_client_waits(monkeypatch)
