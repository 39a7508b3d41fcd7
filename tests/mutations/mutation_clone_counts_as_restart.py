"""A node does not ask the connected process before it accepts a new one."""

import pytest

from paramserver.consensus.transport.grpc.introduction import Introductions

NAME = "clone_counts_as_restart"
HAZARD = "7: a clone evicts its running original"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_a_clone_does_not_evict_its_original"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_clone(self, request):
        return False

    monkeypatch.setattr(Introductions, "_is_clone", is_clone)
