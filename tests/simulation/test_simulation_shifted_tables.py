"""Shifted tables give the reference run's rows through faults, snapshots and growth."""

from dataclasses import replace

import pytest

from paramserver.lab.simulation import tables
from paramserver.server.catalogue.models import lifecycle


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_shifted_tables_match_reference_run(seed, monkeypatch):
    """The table simulation passes when every table has a nonzero `shift`."""
    draw = tables.draw_tables
    monkeypatch.setattr(lifecycle, "even_shifts", lambda spec, parts: [1, 2])
    monkeypatch.setattr(
        tables,
        "draw_tables",
        lambda source: tuple(replace(table, shift=at) for at, table in enumerate(draw(source), 1)),
    )
    tables.run_tables_case(tables.draw_tables_case(seed, nodes=3)).raise_if_failed()
