import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.core.replica.membership import Membership

NAME = "snapshot_keeps_stale_configuration"
HAZARD = "20: a snapshot install leaves a stale uncommitted configuration behind"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_configurations.py::test_installed_snapshot_replaces_uncommitted_configuration",
]


def keep_the_last(self: Membership, index: int, configuration: Configuration) -> None:
    last = self._history[-1]
    self._history = [(index, configuration), last]
    self._adopt()


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "restored", keep_the_last)
