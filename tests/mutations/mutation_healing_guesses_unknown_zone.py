"""Healing judges a group's placement although one of its voters has not reported its zone."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_guesses_unknown_zone"
HAZARD = "22: a voter that misses one survey makes healing move a healthy replica"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[missed voter]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = Planner.decide

    def improve_all(self):
        for observed in self._survey.groups.values():
            is_known = self._survey.up.issuperset(observed.voter_nodes())
            if self._may_change(observed) and not self._lagging_in(observed) and not is_known:
                self._improve(observed)
        return decide(self)

    monkeypatch.setattr(Planner, "decide", improve_all)
