"""Shifted tables give the reference run's rows through faults, snapshots and growth."""

from dataclasses import replace

import pytest

from paramserver.lab.simulation import tables
from paramserver.server.catalogue.models import lifecycle


def run_shifted_seed(seed):
    """Run the table simulation with a nonzero `shift` in every table."""
    draw = tables.draw_tables

    def draw_shifted(source):
        return tuple(replace(table, shift=at) for at, table in enumerate(draw(source), 1))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lifecycle, "even_shifts", lambda spec, parts: [1, 2])
        patch.setattr(tables, "draw_tables", draw_shifted)
        return tables.run_tables_case(tables.draw_tables_case(seed, nodes=3))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_shifted_tables_match_reference_run(seed):
    run_shifted_seed(seed).raise_if_failed()
