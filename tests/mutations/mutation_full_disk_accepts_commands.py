"""A leader with a full disk appends commands that it cannot store."""

import pytest

from paramserver.consensus.runtime.group.proposals import ProposalQueue

NAME = "full_disk_accepts_commands"
HAZARD = "57: writes hang on a full disk instead of being rejected"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_full_disk.py::test_full_disk_rejects_commands_but_serves_reads",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    rejection = ProposalQueue.rejection

    def unless_full(self, core, size, **options):
        refused = rejection(self, core, size, **options)
        return None if refused is not None and refused.full else refused

    monkeypatch.setattr(ProposalQueue, "rejection", unless_full)
