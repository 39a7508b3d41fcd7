"""Following, serving and monitoring a model with tables, on real servers."""

from __future__ import annotations

import contextlib
import http.client
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.processes.ports import ReservedPorts
from tests.process.metrics_helpers import get, samples
from tests.process.serving_helpers import await_ready, post_predict
from tests.process.small import SMALL
from tests.process.tables_helpers import ONES, ones, opened, table
from tests.process.timeouts import CALM

KEYS = np.arange(-50, 400)
PREDICTOR = """
def predict(weights, keys):
    return (weights.tables["ids"].lookup(keys)[:, 0] + 100 * weights["w"][0]).tolist()


class Picky:
    def __init__(self, weights):
        assert weights["w"][0] < 1
        self.table = weights.tables["ids"]

    def __call__(self, keys):
        return self.table.lookup(keys)
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM), metrics=True)) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def test_table_copy_is_consistent_during_training_and_save(client, tmp_path):
    """A subscriber copies a table during training and a save. Each copy's rows and dense weights are from one step."""
    model = opened(client, "copied", tables={"ids": table(expire_after_steps=3)})
    expected, stop = {0: model.tables["ids"].lookup(KEYS)}, threading.Event()

    def train():
        while not stop.is_set():
            model.push_pull(ONES, rows=ones(np.random.default_rng(model.step).choice(KEYS, 40))).result()
            expected[model.step] = model.tables["ids"].lookup(KEYS)

    versions = paramserver.Subscriber(client, "copied", copy_tables=True, refresh_interval=0).follow(timeout=100)
    with ThreadPoolExecutor(2) as pool:
        training, seen = pool.submit(train), []
        try:
            saving = pool.submit(client.save, "copied", tmp_path / "copied.npz")
            while len(seen) < 4 or seen[-1].version < 10 or not saving.done():
                seen.append(next(versions))
        finally:
            stop.set()
        training.result(), saving.result()
    for weights in seen:
        assert weights["w"][0] == 1 - weights.version
        assert weights.tables["ids"].lookup(KEYS).tobytes() == expected[weights.version].tobytes()
        assert len(weights.tables["ids"].rows()[0]) <= 4 * 40


def test_table_copy_receives_only_changes_and_resets_for_new_model(client):
    """Updating one row transfers one row, and expired rows disappear. A recreated model replaces the copy."""
    tables = {"ids": table(init_scale=0.0, expire_after_steps=3)}
    model = client.model("deltas", tables=tables, rank=0)
    subscriber = paramserver.Subscriber(client, "deltas", copy_tables=True, refresh_interval=0)

    def after(keys):
        received = subscriber._tables.received
        model.push(rows=ones(keys)).result()
        stored, rows = subscriber.pull(min_version=model.step).tables["ids"].rows()
        return dict(zip(stored.tolist(), rows[:, 0].tolist(), strict=True)), subscriber._tables.received - received

    assert after(KEYS) == (dict.fromkeys(KEYS.tolist(), -1), 24 * len(KEYS))
    assert after([7]) == (dict.fromkeys(KEYS.tolist(), -1) | {7: -2}, 24)
    assert [after([7]) for _ in range(3)][-1][0] == {7: -5}
    assert subscriber.lag == 0
    model.close()
    client.delete("deltas")
    model = client.model("deltas", tables=tables, rank=0)
    assert after([8])[0] == {8: -1}


def test_a_copy_follows_asynchronous_training(client):
    """After each push in ASP mode, the copy's rows and dense weights both include that push."""
    model = opened(client, "asynchronous", mode=paramserver.asp(), ranks=2)
    subscriber = paramserver.Subscriber(client, "asynchronous", copy_tables=True, refresh_interval=0)
    for pushes in (1, 2):
        model.push_pull(ONES, rows=ones(KEYS)).result()
        weights = subscriber.pull(min_version=pushes)
        assert {weights["w"][0] - 1, *weights.tables["ids"].lookup(KEYS).flat} == {-pushes}


def test_row_cache_honors_refresh_interval(client):
    """With a long interval, a cached row stays stale. With zero, it is current. Invalid uses raise clear errors."""
    model = opened(client, "cached")
    slow, fresh = (paramserver.Subscriber(client, "cached", refresh_interval=interval) for interval in (1e6, 0))
    before = [subscriber.pull().tables["ids"] for subscriber in (slow, fresh)]
    assert [cached_table.lookup([1])[0, 0] for cached_table in before] == [0, 0]
    model.push_pull(ONES, rows=ones([1, 2])).result()
    assert [cached_table.lookup([1, 2])[:, 0].tolist() for cached_table in before] == [[0, -1], [-1, -1]]
    tables = fresh.pull().tables
    assert tables.lookup({"ids": [1, 3]})["ids"][:, 0].tolist() == [-1, 0]
    with pytest.raises(KeyError, match=r"no table 'id'; their tables are \['ids'\]"):
        tables["id"]
    with pytest.raises(errors.InvalidArgument, match="expected a mapping"):
        tables.lookup([1])
    with pytest.raises(errors.FailedPrecondition, match="copy_tables=True"):
        tables["ids"].rows()
    with pytest.raises(errors.InvalidArgument, match="has tables"):
        fresh.pull(version=1)
    with pytest.raises(errors.InvalidArgument, match="cache_rows"):
        paramserver.Subscriber(client, "cached", cache_rows=-1)


@pytest.fixture
def port():
    with ReservedPorts(1) as ports:
        yield ports.numbers[0]


@pytest.mark.parametrize("flags", [["--copy-tables"], ["--cache-rows", "10"]], ids=" ".join)
def test_serve_follows_the_tables(cluster, client, tmp_path, port, flags):
    """With either copied or cached tables, predictions reflect a new step's rows and dense weights."""
    name = f"served{len(flags)}"
    model = opened(client, name)
    (tmp_path / "rows.py").write_text(PREDICTOR)
    command = [sys.executable, "-m", "paramserver", "serve", name, "--module", "rows:predict", *flags]
    command += ["--refresh-interval", "0", "--listen", f"127.0.0.1:{port}", "--servers", cluster.endpoints]
    child = cluster.start_child(name, command, {"PYTHONPATH": str(tmp_path)})
    await_ready(child)
    assert post_predict(port, "[1, 2]")[1]["predictions"] == [100, 100]
    model.push_pull(ONES, rows=ones([1])).result()
    wait_for(lambda: post_predict(port, "[1]")[1]["version"] == 1, "the next version", 60)
    assert post_predict(port, "[1, 2]")[1]["predictions"] == [-1, 0]
    assert post_predict(port, '["a"]')[0] == 400
    assert child.terminate(60) == 0


def test_serve_is_not_ready_when_its_rows_are_gone(cluster, client, tmp_path, port):
    """A load replaces the model, and the predictor rejects the new weights. Readiness and predictions return 503."""
    with opened(client, "replaced") as model:
        model.save(tmp_path / "rejected.npz")
        model.push_pull(ONES, rows=ones([1])).result()
    (tmp_path / "rows.py").write_text(PREDICTOR)
    command = [sys.executable, "-m", "paramserver", "serve", "replaced", "--module", "rows:Picky", "--cache-rows", "0"]
    command += ["--listen", f"127.0.0.1:{port}", "--servers", cluster.endpoints]
    child = cluster.start_child("replaced", command, {"PYTHONPATH": str(tmp_path)})
    await_ready(child)
    client.load(tmp_path / "rejected.npz", replace=True)

    def readiness():
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/readyz")
            return connection.getresponse().status

    wait_for(lambda: readiness() == 503, "a process that is not ready", 60)
    status, response = post_predict(port, "[1]")
    assert (status, "was deleted or replaced" in str(response)) == (503, True)
    assert child.terminate(60) == 0


def test_table_copy_timeout_names_its_cause(cluster, client, tmp_path):
    """A pull times out because of the refresh interval or another client's save. The error states which."""
    model = opened(client, "waiting")
    rare = paramserver.Subscriber(client, "waiting", copy_tables=True, refresh_interval=1e6)
    rare.pull()
    wait_for(lambda: "refresh_interval of 1e+06 s" in timed_out(rare), "that cause", 60)
    with ThreadPoolExecutor(1) as pool, paramserver.connect(cluster.endpoints, timeout=100) as other:
        saving = pool.submit(other.save, "waiting", tmp_path / "later.npz", step=1)
        try:
            eager = paramserver.Subscriber(client, "waiting", copy_tables=True, refresh_interval=0)
            wait_for(lambda: "waiting for another save" in timed_out(eager), "that cause", 60)
        finally:
            model.push_pull(ONES, rows=ones([1])).result()
            saving.result()


def timed_out(subscriber):
    try:
        subscriber.pull(timeout=0.5)
    except errors.DeadlineExceeded as error:
        return str(error)
    return ""


def test_mirror_rejects_tables(cluster, client, tmp_path):
    opened(client, "partly")
    result = cluster.command("weights", "mirror", "partly", str(tmp_path / "mirror"))
    assert (result.returncode, "has embedding tables" in result.stderr) == (codes.REFUSED, True)
    assert not list(tmp_path.rglob("*.safetensors"))


def test_status_metrics_and_dashboard_count_each_row_once(cluster, client):
    """Three steps admit, filter, evict and reject known keys. Every view reports the counts without adding up
    replicas.
    """
    few = table(max_rows=5, buckets=1, when_full="drop")
    tables = {"ids": table(max_rows=1000, admit_after=2, expire_after_steps=1), "few": few}
    model = opened(client, "counted", tables=tables)
    for keys in ([*range(100), *range(60)], [*range(100, 130)] * 2, [*range(100, 130)]):
        model.push_pull(ONES, rows=ones(keys) | {"few": ones(range(7))["ids"]}).result()

    def by_metrics(name):
        series = samples(cluster, 1).items()
        return sum(value for (metric, labels), value in series if metric == name and ("model", "counted") in labels)

    def dashboard_entry():
        model = next(
            (listed for listed in json.loads(get(cluster, 1, "/state")[1])["models"] if listed["name"] == "counted"), {}
        )
        return {listed["table"]: (listed["rows"], listed["evicted"]) for listed in model.get("tables", ())}

    wait_for(lambda: by_metrics("paramserver_table_dropped_gradients_total") == 46, "the last step in the metrics", 60)
    wait_for(lambda: by_metrics("paramserver_table_rows") == 35, "the rows in the metrics", 60)
    wait_for(lambda: dashboard_entry() == {"ids": (30, 60), "few": (5, 0)}, "the rows on the page", 60)
    shown = json.loads(cluster.command("model", "show", "counted", "--json").stdout)["tables"]
    fields = ("rows", "admitted", "evicted", "filtered", "rejected", "full", "other_parts")
    assert {listed["name"]: [listed["usage"][field] for field in fields] for listed in shown} == {
        "ids": [30, 90, 60, 40, 0, False, 0],
        "few": [5, 5, 0, 0, 6, True, 0],
    }
    lines = [line.split() for line in cluster.command("status").stdout.splitlines()]
    cells = [cell for line in lines if line[:2] == ["counted", "few"] for cell in line[2:]]  # The row may be split.
    assert cells[:2] + cells[4:] == ["5", "5", "5", "0", "0", "6", "FULL"]
