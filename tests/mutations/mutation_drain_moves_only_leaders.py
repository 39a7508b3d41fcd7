"""A drain transfers a node's leaderships, but leaves its replicas in place."""

import pytest

from paramserver.server.catalogue.placement import draining, planning

NAME = "drain_moves_only_leaders"
HAZARD = "22: a drained node cannot be removed"
CAUGHT_BY = [
    "tests/process/test_process_membership.py::test_leader_node_is_drained_and_removed_during_training",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def leaders_only(placement, survey, numbers, **_):
        return planning.drain_leaders(placement, survey, numbers[0])

    monkeypatch.setattr(draining, "decide", leaders_only)
