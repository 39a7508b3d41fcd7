"""Raising `max_rows` on real servers."""

import json

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.small import SMALL
from tests.process.table_limits_helpers import KEYS, step, tables
from tests.process.timeouts import CALM

FLAGS = (*SMALL.flags, *CALM)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=ServerOptions(flags=FLAGS)) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def test_a_table_grows_while_it_trains_and_when_it_is_loaded(cluster, client, tmp_path):
    """`model grow` and the `max_rows` option of a load both raise the limit. Existing rows stay, and new keys fit."""
    twice = KEYS.repeat(2)
    with client.model("growing", tables=tables(100, admit_after=2, when_full="drop"), rank=0) as model:
        small = step(model, twice)
        path = model.save(tmp_path / "small.npz").path
        grown = cluster.command("model", "grow", "growing", "--max-rows", "ids=50000", "--json")
        assert json.loads(grown.stdout)["max_rows"] == {"ids": 50_000}
        large = step(model, twice)
        assert np.array_equal(large, small - 2)
        client.load(model.save(tmp_path / "large.npz").path, name="copy")
    assert np.array_equal(client.model("copy").tables["ids"].lookup(twice)[:, 0], large)
    client.load(path, replace=True)
    assert cluster.command("model", "load", path, "--name", "new", "--max-rows", "ids=70000").returncode == 0
    client.load(path, name="copy", max_rows={"ids": 60_000}, replace=True)
    for name, max_rows, buckets in (("growing", 50_000, 1), ("new", 70_000, 4), ("copy", 60_000, 1)):
        with client.model(name, rank=0) as model:
            assert (model.spec.tables[0].max_rows, model.spec.tables[0].buckets) == (max_rows, buckets)
            assert np.array_equal(step(model, twice), large)


def test_invalid_max_rows_and_growth_during_save_are_rejected(cluster, client, tmp_path):
    """`grow` rejects malformed and oversized limits. A save fails if the table grew after it began."""
    client.model("limits", tables={"ids": paramserver.table(4096, paramserver.sgd(1.0), max_rows=100)}).close()
    for max_rows, pattern in (
        ({"ids": 0}, "current limit, 100"),
        ({"ids": "many"}, "expected an integer"),
        ({"other": 200}, "no table 'other'"),
        (200, "expected a mapping"),
        ({"ids": 2**30}, "does not fit in memory"),
    ):
        with pytest.raises(errors.InvalidArgument, match=pattern):
            client.grow("limits", max_rows)
    assert "TABLE=ROWS" in cluster.command("model", "grow", "limits", "--max-rows", "200").stderr
    assert "current limit, 100" in cluster.command("model", "grow", "limits", "--max-rows", "ids=99").stderr
    assert client.grow("limits", {"ids": 99}).spec.tables[0].max_rows == 100  # as a restarted script may call it
    saver, before = client._saver(), client.describe("limits")
    saver.directory = tmp_path
    client.grow("limits", {"ids": 200})
    with pytest.raises(errors.FailedPrecondition, match="raised during the save"):
        client._calls.start(saver.run_model(before, None, lambda *_: None), None, "save", saver.why).result()
