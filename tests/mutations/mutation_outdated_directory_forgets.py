"""A directory does not record that it was found outdated."""

import pytest

from paramserver.consensus.storage.identity import NodeIdentity

NAME = "outdated_directory_forgets"
HAZARD = "7: a rejected copy is accepted by a peer that missed the original's last start"
CAUGHT_BY = [
    "tests/simulation/test_simulation_stories.py::test_an_outdated_directory_stays_out_when_its_only_witness_is_down"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeIdentity, "retire", lambda self, cause: None)
