"""Fixtures for Ctrl-C handling and virtual time in the worker tests."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.unit.skipping import Clock
from tests.unit.worker.client_time import skip_client_waits


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Makes SIGINT raise KeyboardInterrupt, even when pytest runs in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def client_time(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Runs the client on a virtual clock, so that timeouts take no real time and do not depend on machine load."""
    return skip_client_waits(monkeypatch)
