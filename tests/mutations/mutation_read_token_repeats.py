"""The tokens of forwarded reads start from the same value in every incarnation."""

import pytest

from paramserver.consensus.core.replica import reads

NAME = "read_token_repeats"
HAZARD = "13: ReadIndex tokens repeat after the reader restarts"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_forwarded_read_tokens_are_not_reused_after_restart",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "_INCARNATION_MASK", 0)
