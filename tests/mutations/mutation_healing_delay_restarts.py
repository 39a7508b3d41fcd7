"""One good moment clears the absence of a node."""

import pytest

from paramserver.server.catalogue.placement import absences
from paramserver.server.catalogue.placement.facts import Absences

NAME = "healing_delay_restarts"
HAZARD = "22: a server that crashes in a loop is never replaced"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_healing.py::test_a_node_in_a_crash_loop_is_replaced"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    counted = absences.counted

    def restarting(placement, before, earlier, later, *arguments):
        kept = Absences(tuple(before.of(node) for node in sorted(later.failing)))
        return counted(placement, kept, earlier, later, *arguments)

    monkeypatch.setattr(absences, "counted", restarting)
