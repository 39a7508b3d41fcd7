"""With durability `replicated`, a server doubts its log after any unclean stop, even if the machine stayed up."""

import pytest

from paramserver.consensus.storage import clean_shutdown

NAME = "kill_counts_as_power_loss"
HAZARD = "23: killing all servers stops their groups (W8)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_replicated.py::test_killing_all_processes_leaves_no_replica_forgetful",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def after_any_crash(filesystem, folder):
        was_running = clean_shutdown._read(filesystem, f"{folder}/{clean_shutdown._FILE}")
        return "the server did not stop cleanly" if was_running else ""

    monkeypatch.setattr(clean_shutdown, "possible_loss", after_any_crash)
