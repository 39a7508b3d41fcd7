"""A change of the first table's rate keeps the rates that were set, although the other tables follow their ratio."""

import pytest

from paramserver.worker.checkpoint import change_copy

NAME = "change_multiplies_other_rates"
HAZARD = "37: lowering one table's learning rate raises that of the others"
CAUGHT_BY = [
    "tests/simulation/api/test_api_table_settings.py::test_a_change_of_one_table_keeps_the_rates_of_the_others",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(change_copy, "_rescaled_rates", lambda saved, _: saved.rates)
