"""Two clusters with the same members ignore each other."""

import pytest

from paramserver.server.membership.standing import Standing

NAME = "younger_cluster_keeps_serving"
HAZARD = "23: a second cluster keeps the addresses of the first"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[second cluster]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ignore(self, address, response):
        return None

    monkeypatch.setattr(Standing, "_yield_if_led", ignore)
