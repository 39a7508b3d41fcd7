"""The payloads of applied entries stay in memory until a snapshot covers them."""

import pytest

from paramserver.consensus.core.replica.log import Log

NAME = "applied_entries_stay"
HAZARD = "27: the log in memory grows to several times the state"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_unloading.py::test_leader_keeps_payloads_for_lagging_peer_up_to_limit",
    "tests/unit/consensus/core/test_core_unloading.py::test_follower_unloads_only_applied_entries",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "unload", lambda self, up_to: None)
