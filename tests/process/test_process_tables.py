"""Embedding tables through the public API, on real servers: results, options and bad input."""

from __future__ import annotations

import asyncio
import math

import numpy as np
import pytest

import paramserver
from paramserver import aio, errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.simulation.table_reference import ReferenceTable
from paramserver.numerics.tables.keys import hashed, unhashed
from paramserver.worker.tables import gradient
from tests.process.small import SMALL
from tests.process.tables_helpers import DIM, ONES, ones, opened, table
from tests.process.timeouts import CALM

LOWEST, HIGHEST = np.iinfo(np.int64).min, np.iinfo(np.int64).max


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def first_column(model, keys, **options):
    return model.tables["ids"].lookup(keys, **options)[..., 0].tolist()


def test_two_ranks_train_several_tables_like_the_reference(client):
    """Two ranks train two tables with admission and expiry. Every lookup is bit-identical to the reference."""
    tables = {
        "users": table(paramserver.adam(0.01), admit_after=2),
        "items": table(paramserver.adagrad(0.1), dim=33, expire_after_steps=2),
    }
    models = [opened(client, "reference", rank, tables, ranks=2, block_bytes=4096) for rank in (0, 1)]
    references = {spec.name: ReferenceTable(spec) for spec in models[0].spec.tables}
    rng = np.random.default_rng(0)
    for step in range(6):
        pushes = []
        for model in models:
            keys = {name: rng.integers(-150, 150, (20, 10)) for name in tables}
            rows = model.tables.lookup(keys)
            assert rows.version == step
            for name, reference in references.items():
                assert rows[name].tobytes() == reference.lookup(keys[name]).tobytes()
            pushes.append({name: (keys[name], rows[name] + np.float32(rng.normal())) for name in tables})
        futures = [model.push_pull(ONES, rows=rows) for model, rows in zip(models, pushes, strict=True)]
        assert [future.result()["w"][0] for future in futures] == [-step, -step]
        for name, reference in references.items():
            reference.step([(push[name][0].ravel(), push[name][1].reshape(200, -1)) for push in pushes], 2)
    keys, reader = np.arange(-150, 150), client.model("reference")
    for options, version in (({}, 6), ({"version": 5}, 5), ({"consistency": paramserver.LINEARIZABLE}, 6)):
        rows = reader.tables.lookup(dict.fromkeys(tables, keys), **(options or {"min_version": 6}))
        assert rows.version == version
        assert all(
            rows[name].tobytes() == reference.lookup(keys, version).tobytes() for name, reference in references.items()
        )
    with pytest.raises(errors.Gone, match="version 3"):
        reader.tables["users"].lookup(keys, version=3)
    assert references["items"].counts["rows evicted"]
    assert references["users"].counts["keys filtered"]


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


def test_large_step_with_all_keys_in_one_group_is_applied(client):
    """A push sends 10 MB of rows to one bucket, which takes many log entries. Every row is updated."""
    model = opened(client, "large", tables={"ids": table(dim=64, max_rows=400_000, init_scale=0.0)})
    keys = unhashed(np.arange(40_000, dtype=np.uint64) << np.uint64(30))  # all in bucket 0, 10 MB of rows
    gradients = np.random.default_rng(0).standard_normal((len(keys), 64), np.float32)
    model.push_pull(ONES, rows={"ids": (keys, gradients)}).result()
    assert np.array_equal(model.tables["ids"].lookup(keys), -gradients)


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


def test_initial_rows_are_validated_and_loaded_once(client):
    """Invalid or too many initial rows are rejected. Valid rows are stored, and reopening does not overwrite them."""
    keys = np.arange(-40_000, 40_000)
    rows = np.random.default_rng(0).standard_normal((len(keys), DIM), np.float32)
    tables = {"ids": table(paramserver.adagrad(0.1), max_rows=100_000, init_scale=0.0)}

    def chunks():
        return ((keys[at::2], rows[at::2]) for at in (0, 1))

    for given, pattern in (
        (([1, 1], rows[:2]), "key 1 is repeated"),
        (([1], np.nan * rows[:1]), "the row of key 1 is not finite"),
        (([10**6], rows[:1, :2]), "expected shape"),
    ):
        with pytest.raises(errors.InvalidArgument, match=pattern):
            opened(client, "pretrained", tables=tables, initial_rows={"ids": given})
    with opened(client, "pretrained", tables=tables, initial_rows={"ids": chunks}) as model:
        assert np.array_equal(model.tables["ids"].lookup(keys), rows)
    again = opened(client, "pretrained", tables=tables, initial_rows={"ids": ([0], 0 * rows[:1])})
    assert np.array_equal(again.tables["ids"].lookup(keys), rows)
    with pytest.raises(errors.InvalidArgument, match="do not fit into max_rows=10000"):
        opened(client, "too small", initial_rows={"ids": chunks})


def test_a_full_table_raises_an_alarm_and_keeps_training(cluster, client):
    """A three-row table receives ten keys and trains three. `status` shows an alarm until the model is deleted."""
    model = opened(client, "full", tables={"ids": table(max_rows=3, buckets=1, init_scale=0.0)})
    keys = np.arange(10)
    for _ in range(2):
        model.push_pull(ONES, rows=ones(keys)).result()
    assert first_column(model, keys[hashed(keys).argsort()]) == [-2] * 3 + [0] * 7
    assert "table 'ids' of model 'full' is full (max_rows=3)" in cluster.command("status").stdout
    client.delete("full", force=True)
    cluster.wait_for(lambda: "is full" not in cluster.command("status").stdout or None, "the alarm to end")


def test_asyncio_client_pushes_and_looks_up_rows(cluster):
    """The asyncio client pushes row gradients in two steps, one with its own table rate. Both lookup methods return
    the updated rows.
    """

    async def train():
        async with aio.connect(cluster.endpoints, timeout=100) as client:
            model = await opened(client, "awaited")
            await model.push_pull(ONES, rows=ones([1, 1]), table_rates={"ids": 0.5})
            await model.push(ONES, rows=ones([2]))
            both = await model.tables.lookup({"ids": [2]})
            return (await model.tables["ids"].lookup([1]))[0, 0], both["ids"][0, 0], both.version

    assert asyncio.run(train()) == (-1, -1, 2)
