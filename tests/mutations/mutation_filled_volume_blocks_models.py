"""Admission treats a volume that other files have filled like one that is too small."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.models import admission, footprint
from paramserver.server.observe.resource_usage import ResourceUsage

NAME = "filled_volume_blocks_models"
HAZARD = "57: one filled volume blocks every new model and published version"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[filled-volume]",
    "tests/unit/server/catalogue/test_catalogue_volumes.py::test_one_filled_volume_is_like_a_dead_server",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def check_every_node(spec, new, others, hosted, survey):
        footprint.check_disk(spec, new, others, hosted, replace(survey, unfit=frozenset()))

    def with_volume(self):
        pace = report(self)
        pace.volume_bytes = self._volume_bytes
        return pace

    report = ResourceUsage.now
    monkeypatch.setattr(ResourceUsage, "now", with_volume)
    monkeypatch.setattr(admission, "check_disk", check_every_node)
    monkeypatch.setattr(footprint, "_has_majority", lambda group, hosted, nodes: False)
