"""A target need not be connected to the group's leader."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_picks_unreachable_target"
HAZARD = "22: a repair keeps choosing a node that it cannot copy to"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[unreachable spare]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def may_receive(self, observed, node):
        return node in self._balance.targets and not self._is_protected(node)

    monkeypatch.setattr(Planner, "_may_receive", may_receive)
