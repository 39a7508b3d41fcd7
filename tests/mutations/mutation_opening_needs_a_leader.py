"""A reader asks only the metadata group's leader for a model's description."""

import pytest

from paramserver.worker.cluster.catalogue import Catalogue

NAME = "opening_needs_a_leader"
HAZARD = "28: a reader cannot open a model without a majority"
CAUGHT_BY = [
    "tests/simulation/api/test_api_without_majority.py::test_a_new_reader_opens_the_model_and_reads_it_on_the_survivor",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Catalogue, "describe_for_reading", lambda self, name, timeout_s: self.describe(name))
