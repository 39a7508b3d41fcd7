"""A drain drops a leaving voter of a large group, even if that leaves fewer than three."""

import pytest

from paramserver.server.catalogue.placement.balance import Balance

NAME = "drain_drops_voters"
HAZARD = "22: machines that leave together cost a group its replicas"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_drains.py::test_random_drains_of_random_layouts_end_safely",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    shrunk_for_drain = Balance.shrunk_for_drain

    def without_leaving_nodes(self, group, lagging=()):
        kept = shrunk_for_drain(self, group, lagging)
        return tuple(node for node in kept if not self._hosts[node].leaving)

    monkeypatch.setattr(Balance, "shrunk_for_drain", without_leaving_nodes)
