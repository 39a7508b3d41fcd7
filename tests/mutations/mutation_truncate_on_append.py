from collections.abc import Sequence

import pytest

from paramserver.consensus.core.interface import Entry
from paramserver.consensus.core.replica.log import Log

NAME = "truncate_on_append"
HAZARD = "2: a follower truncates on every append instead of at a real conflict"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_follower.py::test_short_duplicate_deletes_nothing_acknowledged",
    "tests/paper/test_paper_raft.py::test_5_3_follower_truncates_its_log_only_at_a_conflict[after2-sent2-expected_terms2]",
]


def always_the_first(self: Log, entries: Sequence[Entry]) -> int:
    return 0


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "_first_new", always_the_first)
