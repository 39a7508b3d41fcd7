"""Tests that the overload fault always stops its load generator."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.lab.chaos.faults.pressure import overload
from paramserver.lab.chaos.scene import Draw, Scene
from paramserver.processes.errors import NotReady


class Flood:
    """A mock of the load generator's process."""

    def __init__(self, *, ready: bool) -> None:
        self.ready = ready
        self.running = True

    def await_line(self, prefix: str, timeout_s: float) -> str:
        if not self.ready:
            raise NotReady(f"flood did not say {prefix!r} within {timeout_s:g} s")
        return prefix

    def kill(self) -> float:
        self.running = False
        return 0.0


def scene_of(flood: Flood) -> Scene:
    cluster: Any = SimpleNamespace(endpoints="h:1", folder=Path("/nowhere"), start_child=lambda *_: flood)
    return Scene(cluster, load=None)  # type: ignore[arg-type]


def test_load_generator_stops_when_the_fault_ends() -> None:
    flood = Flood(ready=True)
    injection = overload(scene_of(flood), Draw(1, {}))
    assert next(injection) == "20 additional clients"
    assert flood.running
    assert list(injection) == []
    assert not flood.running


def test_load_generator_stops_when_its_startup_times_out() -> None:
    """A generator that never becomes ready is killed, so that it does not keep running during later faults."""
    flood = Flood(ready=False)
    with pytest.raises(NotReady):
        next(overload(scene_of(flood), Draw(1, {})))
    assert not flood.running
