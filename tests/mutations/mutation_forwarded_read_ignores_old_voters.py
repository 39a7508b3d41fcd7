"""During a joint configuration, a follower's read needs no round if it forms a quorum of the new voters alone."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.quorum import has_quorum
from paramserver.consensus.core.replica import reads

NAME = "forwarded_read_ignores_old_voters"
HAZARD = "18: a follower's read needs no majority of the old voters"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_forwarded_read_needs_old_voters_of_joint_configuration",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        reads, "has_quorum", lambda configuration, members: has_quorum(replace(configuration, outgoing=()), members)
    )
