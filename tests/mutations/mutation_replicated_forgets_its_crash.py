import pytest

from paramserver.consensus.storage import clean_shutdown
from paramserver.consensus.storage.interface import FileSystem

NAME = "replicated_forgets_its_crash"
HAZARD = (
    "23: with durability `replicated`, a replica votes after a machine crash as if it had lost no entries "
    "(W7 forgetful-replicas, W8 durability)"
)
CAUGHT_BY = [
    "tests/simulation/test_simulation_replicated.py::test_replica_is_resynchronized_after_power_cut",
    "tests/unit/consensus/storage/test_clean_shutdown.py::test_power_cut_marks_group_forgetful",
]


def nothing_is_forgotten(filesystem: FileSystem, directory: str) -> str:
    return ""


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clean_shutdown, "possible_loss", nothing_is_forgotten)
