"""A node that responds counts as keeping up."""

import pytest

from paramserver.server.catalogue.placement.observations import Survey

NAME = "healing_only_silent_nodes"
HAZARD = "22: a server with a full disk is never replaced"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[full disk]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    lagging_voters = Survey.lagging_voters

    def of_silent_nodes(self, node):
        return self.lost_voters(node) if node.node in self.up else lagging_voters(self, node)

    monkeypatch.setattr(Survey, "lagging_voters", of_silent_nodes)
