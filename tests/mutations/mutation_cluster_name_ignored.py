"""A caller accepts servers with any cluster name."""

import pytest

from paramserver.net.one_cluster import Search

NAME = "cluster_name_ignored"
HAZARD = "41: a worker that states its cluster's name gets another cluster"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_a_cluster_name_makes_a_foreign_host_harmless"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    init = Search.__init__
    monkeypatch.setattr(Search, "__init__", lambda self, hosts, name="", **options: init(self, hosts, **options))
