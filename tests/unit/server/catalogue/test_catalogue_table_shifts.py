"""How the tables of a model are spread over the data groups."""

import pytest

import paramserver
from paramserver.numerics.tables.spec import TableSpec
from paramserver.server.catalogue.models.table_shifts import even_shifts, with_shifts

CRITEO = (1460, 583, 10131227, 2202608, 305, 24, 12517, 633, 3, 93145, 5683, 8351593, 3194, 27, 14992, 5461306, 10,
          5652, 2173, 4, 7046547, 18, 15, 286181, 105, 142572)  # fmt: skip
STORED = (
    '{"admit_after":1,"buckets":2,"dim":4,"expire_after_steps":0,"init_scale":0.0,"max_rows":9,"name":"t",'
    '"optimizer":{"kind":"sgd","learning_rate":1.0,"weight_decay":0.0},"seed":1,"shift":2}'
)


def spec_of(sizes):
    tables = {f"t{at}": paramserver.table(16, paramserver.sgd(0.1), max_rows=rows) for at, rows in enumerate(sizes)}
    return paramserver.Spec({}, paramserver.sgd(1.0), tables=tables).named("m")


def busiest_over_mean(spec, parts):
    loads = [
        sum(min(table.max_rows, 4096) * len(table.part(part, parts)) / table.buckets for table in spec.tables)
        for part in range(parts)
    ]
    return max(loads) * parts / sum(loads)


@pytest.mark.parametrize(("sizes", "parts", "limit"), [([1000] * 24, 12, 1.0), (CRITEO, 3, 1.15), (CRITEO, 12, 1.6)])
def test_small_tables_spread_evenly(sizes, parts, limit):
    """Shifting each table's buckets across the groups reduces the load of the busiest group. Every bucket is still
    assigned exactly once.
    """
    spec = spec_of(sizes)
    shifted = with_shifts(spec, even_shifts(spec, parts))
    assert busiest_over_mean(shifted, parts) <= limit < 1.7 < busiest_over_mean(spec, parts)
    assert shifted == spec
    for table in shifted.tables:
        assert sorted(bucket for part in range(parts) for bucket in table.part(part, parts)) == [*range(table.buckets)]


def test_a_small_gain_is_used():
    spec = spec_of([10**7, 10, 10])
    assert busiest_over_mean(with_shifts(spec, even_shifts(spec, 3)), 3) < busiest_over_mean(spec, 3) < 1.1


def test_a_model_that_gains_nothing_has_no_shifts():
    spec = spec_of([1000])
    assert not any(even_shifts(spec, 3))
    assert "shift" not in spec.tables[0].to_json()


def test_shift_round_trips_through_json_and_cannot_be_negative():
    table = TableSpec.from_json(STORED)
    assert (table.to_json(), [list(table.part(part, 3)) for part in range(3)]) == (STORED, [[1], [], [0]])
    with pytest.raises(ValueError, match="shift"):
        TableSpec.from_json(STORED.replace('"shift":2', '"shift":-1'))
