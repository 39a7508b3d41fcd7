"""A server keeps a directory in which no replica can ever run, so a cluster of three never regains its redundancy."""

import pytest

from paramserver.server.membership.standing import Standing

NAME = "ruined_directory_stays"
HAZARD = "23: corruption in the log takes a server out of its cluster for good"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_a_server_with_a_corrupt_record_of_its_start_is_rebuilt"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Standing, "is_ruined", False)
