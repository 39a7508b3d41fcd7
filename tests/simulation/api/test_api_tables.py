"""Embedding tables through the public API: results, options and bad input."""

from __future__ import annotations

import math

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.worker.tables import gradient
from tests.process.tables_helpers import DIM, ONES, first_column, ones, opened, table

LOWEST, HIGHEST = np.iinfo(np.int64).min, np.iinfo(np.int64).max


def test_table_only_model_trains_and_prefetches(client):
    """A model without dense tensors supports each way of pushing. `lookup_later` returns the rows after a pending
    step.
    """
    model = client.model("only", tables={"ids": table(init_scale=0.0)}, rank=0, max_grad_norm=100.0)
    assert (dict(model.pull()), list(model.tables), len(model.groups)) == ({}, ["ids"], 3)
    pushed = model.push_pull(rows=ones([1, 2, 2]))
    assert model.tables["ids"].lookup_later([1, 2, 3]).result()[:, 0].tolist() == [-1, -2, 0]
    assert (pushed.result().version, model.grad_norm) == (1, pytest.approx(math.sqrt(20)))
    assert model.push({}, rows=ones([3])).result().version == 2
    assert model.begin().finish(rows=ones([3])).result().version == 3
    assert model.gather("value", step=3) == ["value"]
    assert client.model("only").pull(min_version=3).version == 3
    model.close()
    assert client.model("only", rank=0).step == 3


def test_empty_repeated_negative_and_extreme_keys_work(client):
    """Keys of any shape and integer type are accepted. Repeated keys add up, and uint64 keys wrap to int64."""
    model = opened(client, "keys")
    for keys in ([], np.empty((0, 5), np.int64), 7, [7, 7, -7, 0, LOWEST, HIGHEST], np.array([2**64 - 7], np.uint64)):
        assert model.tables["ids"].lookup(keys).shape == (*np.shape(keys), DIM)
        model.push_pull(ONES, rows=ones(keys)).result()
    model.push_pull(ONES, rows={"ids": ([], [])}).result()
    assert first_column(model, [7, -7, 0, LOWEST, HIGHEST, 1]) == [-3, -2, -1, -1, -1, 0]
    assert first_column(model, np.array([[7], [-7]], np.int8)) == [[-3], [-2]]
    assert first_column(model, [2**64 - 7, 7]) == [-2, -3]


@pytest.mark.parametrize(
    ("rows", "pattern"),
    [
        (None, "no keys and gradients for table 'ids'"),
        ({"id": ([1], [[1.0] * DIM])}, "no table 'id'.*its tables are 'ids'"),
        ([1], "expected a mapping"),
        ({"ids": np.ones((2, DIM))}, "expected a pair of keys and gradients"),
        (ones([1.0]), "keys of table 'ids': expected 64-bit integers, received float64"),
        (ones(["a"]), "received strings"),
        (ones([True]), "received bool"),
        (ones([2**70]), "received object"),
        ({"ids": ([[1], [2, 3]], [])}, "lists of different lengths"),
        ({"ids": ([1], np.ones((1, 5)))}, r"expected shape \(1, 4\), received shape \(1, 5\)"),
        ({"ids": ([1], np.ones((1, DIM), int))}, "expected floats, received int64"),
        (ones([5], np.nan), "nan in table 'ids' at key 5"),
        (ones([-5, -5], 3e38), "inf in table 'ids' at key -5"),
        (ones(range(100)), "take 2,400 bytes, and the limit per rank and step is 2,000"),
    ],
)
def test_bad_rows_are_rejected_before_anything_is_applied(client, monkeypatch, rows, pattern):
    """A push with invalid rows raises InvalidArgument. The next valid push is the only one that takes effect."""
    monkeypatch.setattr(gradient, "STEP_BYTES_MAX", 2000)
    with opened(client, "bad") as model:
        step = model.step
        with pytest.raises(errors.InvalidArgument, match=pattern):
            model.push_pull(ONES, rows=rows)
        assert model.push_pull(ONES, rows=ones([1])).result()["w"][0] == -step
        assert first_column(model, [1, 5]) == [-step - 1, 0]


def test_a_link_names_the_call_that_pushes_tables(client):
    link = paramserver.Link(opened(client, "linked", 0, {"ids": table(paramserver.sgd(1.0))}), "numpy")
    with pytest.raises(errors.InvalidArgument, match=r"(?s)a Link cannot push .* model\.push_pull\(gradients, rows="):
        link.push_pull(link.pull())


def test_bad_models_and_lookups_are_rejected(client):
    """Invalid table definitions create no model. Mismatched specs, unknown tables and invalid lookups raise."""
    for options, pattern in (
        ({"tables": {"w": table()}}, "a name that no tensor or other table has"),
        ({"tables": {"ids": 32}}, "expected the result of paramserver.table"),
        ({"mode": paramserver.rounds()}, "tables: expected mode"),
        ({"initial_rows": {"other": ([1], [[1.0]])}}, "no table 'other'"),
    ):
        with pytest.raises(errors.InvalidArgument, match=pattern):
            opened(client, "invalid", None, **options)
    with pytest.raises(errors.InvalidArgument, match=r"table 'ids'.*max_rows.*memory"):
        opened(client, "invalid", tables={"ids": table(dim=16_384, max_rows=10**9)})
    assert "invalid" not in [listed.name for listed in client.models()]
    model = opened(client, "lookups")
    with pytest.raises(errors.SpecMismatch, match=r"has tables\['\w+'\].max_rows 10000.*max_rows 5\b"):
        opened(client, "lookups", tables={"ids": table(max_rows=5)})
    with pytest.raises(KeyError, match="no table 'users'"):
        model.tables["users"]
    with pytest.raises(errors.InvalidArgument, match="received float64"):
        model.tables["ids"].lookup([0.5])
    with pytest.raises(errors.InvalidArgument, match="both version and min_version"):
        model.tables["ids"].lookup([1], version=0, min_version=0)
    dense = client.model("dense", ONES, optimizer=paramserver.sgd(1.0), initial=ONES, rank=0)
    with pytest.raises(errors.InvalidArgument, match=r"no table 'ids'.*create the model with tables="):
        dense.push_pull(ONES, rows=ones([1]))


def test_non_finite_value_skips_both_dense_and_row_updates(client):
    """With `NonFinite.SKIP`, one rank sends a bad row and then a bad dense gradient. Neither step changes anything."""
    models = [opened(client, "skips", rank, ranks=2, non_finite=paramserver.NonFinite.SKIP) for rank in (0, 1)]
    for dense, value in ((ONES, np.inf), ({"w": np.nan * ONES["w"]}, 1.0)):
        other = models[1].push_pull(ONES, rows=ones([1]))
        assert models[0].push_pull(dense, rows=ones([2], value)).result()["w"][0] == other.result()["w"][0] == 1
    assert (models[0].step, models[0].counts.skipped, first_column(models[0], [1, 2])) == (2, 2, [0, 0])


def test_a_sum_over_ranks_that_overflows_names_its_key(client):
    models = [client.model("overflow", tables={"ids": table()}, ranks=2, rank=rank) for rank in (0, 1)]
    for future in [model.push(rows=ones([9], 3e38)) for model in models]:
        with pytest.raises(errors.NonFinite, match="the sum over all ranks in table 'ids' at key 9"):
            future.result()


def test_partial_steps_leave_out_tables_or_tensors(client):
    """With `partial=True`, a step may omit rows or dense gradients. Without it, missing rows raise an error."""
    model = opened(client, "partial")
    assert model.push_pull(ONES, partial=True).result()["w"][0] == 0
    assert model.push_pull(rows=ones([1]), partial=True).result()["w"][0] == 0
    step = model.begin()
    step.put("w", ONES["w"])
    with pytest.raises(errors.InvalidArgument, match="no keys and gradients"):
        step.finish()
    assert first_column(model, [1]) == [-1]
    assert step.finish(rows=ones([1])).result()["w"][0] == -1
    assert first_column(model, [1]) == [-2]


def test_clipping_includes_the_rows(client):
    """`max_grad_norm`, `clip_norm` and `reject_norm` all use the combined norm of dense and row gradients."""
    norm = math.sqrt(3 + 6 * DIM)
    for name, options in (("global", {"max_grad_norm": 1.0}), ("local", {"clip_norm": 1.0})):
        model = opened(client, name, **options)
        assert model.push_pull(ONES, rows=ones(range(6))).result()["w"][0] == pytest.approx(1 - 1 / norm)
        assert first_column(model, range(6)) == pytest.approx([-1 / norm] * 6)
    with pytest.raises(errors.NormTooLarge, match="most of it in the rows of tables"):
        opened(client, "rejecting", reject_norm=2.0).push_pull(ONES, rows=ones(range(6)))


def test_table_rate_scales_with_model_rate_unless_overridden(client):
    """Halving the model's rate halves the table's. `table_rates` overrides it and must be equal on all ranks."""
    tables = {"ids": table(paramserver.sgd(4.0), init_scale=0.0)}
    model = opened(client, "rates", tables=tables)
    model.set_learning_rate(0.5, from_step=1)
    for key, options in enumerate(({}, {}, {"table_rates": {"ids": 0.25}})):
        model.push_pull(ONES, rows=ones([key]), **options).result()
    assert first_column(model, range(3)) == [-4, -2, -0.25]
    with pytest.raises(errors.InvalidArgument, match=r"table_rates\['ids'\]: expected a finite"):
        model.push_pull(ONES, rows=ones([1]), table_rates={"ids": -1})
    models = [opened(client, "scheduled", rank, tables, ranks=2, param_groups=[]) for rank in (0, 1)]
    for future in [model.push(ONES, rows=ones([0]), hyperparameters={"lr": 0.125}) for model in models]:
        future.result()
    assert first_column(models[0], [0]) == [-0.5]
    for future in [model.push(ONES, rows=ones([0]), table_rates={"ids": model.rank}) for model in models]:
        with pytest.raises(errors.ParameterServerError, match="ranks disagree on table_rates"):
            future.result()


def test_elastic_mean_divides_by_contributing_ranks(client):
    """Row gradients are halved while two ranks train, and apply in full after one leaves."""
    first, second = (opened(client, "elastic", "any", mode=paramserver.bsp(elastic=True)) for _ in range(2))
    for future in (first.push(ONES, rows=ones([1, 2])), second.push(ONES, rows=ones([2, 3]))):
        future.result()
    second.close()
    first.push(ONES, rows=ones([4])).result()
    assert first_column(first, [1, 2, 3, 4]) == [-0.5, -1, -0.5, -1]
