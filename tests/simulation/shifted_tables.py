"""Simulates tables whose first range is not in the first shard."""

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
