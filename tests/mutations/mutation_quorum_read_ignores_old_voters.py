"""During a joint configuration, two of the new voters confirm a quorum read."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.core.replica import membership

NAME = "quorum_read_ignores_old_voters"
HAZARD = "18: a quorum read needs no majority of the old voters"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_partners_form_quorum_of_every_electorate",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = membership.partners_of

    def wrong(configuration: Configuration, replica: int) -> tuple[int, int]:
        return original(replace(configuration, outgoing=()), replica)

    monkeypatch.setattr(membership, "partners_of", wrong)
