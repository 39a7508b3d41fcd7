"""The event loop applies every batch itself, however long that takes."""

import pytest

from paramserver.consensus.runtime.machine import MachineHost

NAME = "loop_applies_everything"
HAZARD = "30: heartbeats stuck behind a long apply or a disk read start elections"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_applying.py::test_all_batches_of_one_event_share_the_limit",
    "tests/unit/consensus/runtime/test_runtime_applying.py::test_the_loop_never_reads_entries_back_from_the_disk",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MachineHost, "estimate", lambda self, entries, *, bytes_max: 0)
