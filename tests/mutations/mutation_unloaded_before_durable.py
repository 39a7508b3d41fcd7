"""An entry's payload is evicted from memory before it is on disk."""

import pytest

from paramserver.consensus.core.raft import RaftCore

NAME = "unloaded_before_durable"
HAZARD = "5: a queued write is treated as durable, and its payload is dropped"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_unloading.py::test_leader_keeps_unapplied_entries_in_memory",
    "tests/unit/consensus/core/test_core_unloading.py::test_follower_unloads_only_applied_entries",
]


def unload(core: RaftCore) -> None:
    log = core._log
    before, log.flushed = log.flushed, log.last_index
    log.unload(log.last_index)
    log.flushed = before


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftCore, "_unload", unload)
