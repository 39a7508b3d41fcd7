"""Embedding tables on real servers: results, large requests, alarms and asyncio."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

import paramserver
from paramserver import aio, errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.simulation.table_reference import ReferenceTable
from paramserver.numerics.tables.keys import hashed, unhashed
from tests.process.small import SMALL
from tests.process.tables_helpers import DIM, ONES, first_column, ones, opened, table
from tests.process.timeouts import CALM


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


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


def test_large_step_with_all_keys_in_one_group_is_applied(client):
    """A push sends 10 MB of rows to one bucket, which takes many log entries. Every row is updated."""
    model = opened(client, "large", tables={"ids": table(dim=64, max_rows=400_000, init_scale=0.0)})
    keys = unhashed(np.arange(40_000, dtype=np.uint64) << np.uint64(30))  # all in bucket 0, 10 MB of rows
    gradients = np.random.default_rng(0).standard_normal((len(keys), 64), np.float32)
    model.push_pull(ONES, rows={"ids": (keys, gradients)}).result()
    assert np.array_equal(model.tables["ids"].lookup(keys), -gradients)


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
    model = opened(client, "full", tables={"ids": table(max_rows=3, buckets=1, init_scale=0.0, when_full="drop")})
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
