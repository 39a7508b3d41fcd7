"""A founder gives way to another cluster although its own has a model."""

import pytest

from paramserver.server.membership.startup import Startup

NAME = "cluster_with_models_yields"
HAZARD = "23: a living cluster sets its data aside"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_two_clusters_with_models_keep_them_and_raise_an_alarm"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Startup, "_is_unused_founder", lambda self: not self._identity.joined)
