"""Tests that the chaos and demo checks detect wrong rows in embedding tables."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from paramserver.cli import codes, main
from paramserver.lab.chaos import counted_rows
from paramserver.lab.chaos.counting import RANKS, Count
from paramserver.lab.demos.tables import TablesOptions, Trained, judged
from paramserver.numerics.tables.batches import merged, summed
from paramserver.numerics.tables.keys import distinct, hashed
from paramserver.server.shard.machine.tables.store.row_store import RowStore


def counts(expiry=counted_rows.EXPIRY, factor_of_step_100=1):
    """Run 150 steps and return the numbers of missing and extra updates after each."""
    spec = replace(counted_rows.TABLE.named(counted_rows.NAME), expire_after_steps=expiry)
    store, results = RowStore(spec, range(spec.buckets)), []
    for step in range(150):
        pushes = [counted_rows.gradient(rank, step)[spec.name] for rank in range(RANKS)]
        factor = factor_of_step_100 if step == 100 else 1
        store.apply([merged(spec, [summed(spec, distinct(keys), rows * factor) for keys, rows in pushes])])
        keys = counted_rows.keys_around(store.step)
        results.append(counted_rows.check(keys, store.lookup(hashed(keys))[1], store.step))
    return results


def test_row_check_detects_lost_updates_duplicates_and_wrong_expiry():
    """A correct run has no errors. Dropping or doubling a step, or expiring rows one step early or late, is
    detected.
    """
    updates = RANKS * counted_rows.WINDOW
    assert set(counts()) == {Count(0, 0)}
    assert counts(factor_of_step_100=0)[100] == Count(updates, 0)
    assert counts(factor_of_step_100=2)[100] == Count(0, updates)
    assert counts(counted_rows.EXPIRY - 1)[-1] == Count(updates, 0)
    assert counts(counted_rows.EXPIRY + 1)[-1] == Count(0, updates)


@pytest.mark.parametrize("digests", [{(0, 1): "a", (0, 2): "a", (0, 3): "b"}, {(0, 1): "a", (0, 2): "a"}])
def test_the_demo_fails_if_a_replica_differs_or_is_missing(digests):
    end = {"accuracy": 0.9, "baseline": 0.5, "digest": "d"}
    good = Trained((end, end), {(0, node): "a" for node in (1, 2, 3)}, Mock(), ())
    assert not judged(good, good, TablesOptions(), Path()).problems
    assert not judged(replace(good, digests=digests), good, TablesOptions(), Path()).bit_identical


def test_rounds_flag_is_rejected_with_tables(capsys):
    assert main(["demo", "--tables", "--rounds"]) == codes.USAGE
    assert "--rounds cannot be used with --tables" in capsys.readouterr().err
