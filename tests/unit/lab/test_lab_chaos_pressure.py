"""The load of an overload ends with the fault, however that goes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.lab.chaos.faults.pressure import overload
from paramserver.lab.chaos.scene import Draw, Scene
from paramserver.processes.errors import NotReady


class Flood:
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


def test_it_ends_with_the_fault() -> None:
    flood = Flood(ready=True)
    injection = overload(scene_of(flood), Draw(1, {}))
    assert next(injection) == "20 additional clients"
    assert flood.running
    assert list(injection) == []
    assert not flood.running


def test_it_ends_when_it_is_not_ready_in_time() -> None:
    """It went on beside all faults after it."""
    flood = Flood(ready=False)
    with pytest.raises(NotReady):
        next(overload(scene_of(flood), Draw(1, {})))
    assert not flood.running
