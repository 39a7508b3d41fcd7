"""A leader with a stalled disk or suspect state steps down even if no other replica can win an election."""

import pytest

from paramserver.consensus.core.replica.transfer import Transfer

NAME = "stalled_leader_leaves_nobody"
HAZARD = "16: a leader with a stalled disk steps down, and no replica can replace it"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_stalled_leader_stays_until_only_live_peer_catches_up",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Transfer, "_needed", lambda self: False)
