import pytest

from paramserver.consensus.core.replica.membership import Membership

NAME = "configuration_stays_after_truncation"
HAZARD = "19: a configuration is not rolled back when its entry is truncated"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_configurations.py::test_truncation_restores_previous_configuration",
    "tests/unit/consensus/core/test_core_configurations.py::test_restart_recovers_configuration_from_log",
]


def not_rolled_back(self: Membership, last_index: int) -> None:
    return None


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Membership, "truncated", not_rolled_back)
