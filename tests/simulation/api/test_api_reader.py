"""The `Reader` service at servers with and without replicas: results, bad input, faults and replaced models."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.consensus.simulation.network import Network
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.numerics.tables.spec import Member
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.reads.by_name import reads
from paramserver.server.reads.freshness import Freshness
from paramserver.server.rpc import reader as service
from paramserver.server.shard.machine.commands import DeleteShard
from paramserver.v1.reader_pb2 import GetTensorsRequest
from paramserver.wire.methods import Method
from paramserver.worker.push.shard_push import ShardPush
from tests.process.every_group import divide_all_tables
from tests.simulation.api.reader_calls import (
    HOLDERS,
    SPARE,
    ClusterWithSpare,
    Stream,
    arrays,
    get_rows,
    get_tensors,
    matrices,
    rows_request,
)
from tests.simulation.seeds import new_seeds

SGD = paramserver.sgd(1.0)
KEYS = np.arange(-20, 20)
MINUTE_MS = 60_000
SERVERS = pytest.mark.parametrize("node", [1, SPARE], ids=["with replicas", "without replicas"])


@pytest.fixture
def cluster(monkeypatch):
    divide_all_tables(monkeypatch.setattr)
    with closing(ClusterWithSpare()) as simulated:
        simulated.run(simulated.start)
        yield simulated


def counter(client, name="m", **options):
    """Open a model in which each call of `count` adds 1 to every value."""
    zeros = {"w": np.zeros(3000, np.float32)}
    tables = {"ids": paramserver.table(1, SGD, max_rows=1000, buckets=8, init_scale=0.0)} | options.pop("tables", {})
    return client.model(name, zeros, optimizer=SGD, initial=zeros, tables=tables, rank=0, block_bytes=4096, **options)


def count(model):
    rows = {name: ([], []) for name in model.tables} | {"ids": (KEYS, np.full((len(KEYS), 1), -1, np.float32))}
    return model.push({"w": np.full(3000, -1, np.float32)}, rows=rows)


def counts(response):
    return set(response.tables[0].values)


def refusal_of(call, *arguments, **options):
    with pytest.raises(Refusal) as raised:
        call(*arguments, **options)
    return raised.value


@pytest.mark.parametrize("mode", [None, paramserver.asp()], ids=["synchronous", "asynchronous"])
def test_any_server_returns_what_the_python_client_reads(client, mode):
    """The keys are unsorted, repeated, extreme or without a row. The tables are plain, shared and named briefly."""
    random = np.random.default_rng(0)
    members = Member("sparse.a", 10, 0.5, 1), Member("sparse.b", 20, 0.5, 2)
    tables = {
        "users": paramserver.table(3, SGD, max_rows=1000, buckets=8),
        "single": paramserver.table(5, SGD, max_rows=10),
        "sparse.shared": replace(paramserver.table(2, SGD, max_rows=30, buckets=4), members=members),
    }
    shapes = {"w": (49, 50), "scale": (), "b": (50,), "mean": (1100,)}
    initial = {name: random.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    options = {"optimizer": SGD, "initial": initial, "buffers": ["mean"], "block_bytes": 4096}
    model = client.model("m", initial, tables=tables, rank=0, **options, **({"mode": mode} if mode else {}))
    model.tables["users"].write(KEYS, random.standard_normal((len(KEYS), 3), np.float32))
    model.tables["b"].write([1, 19], random.standard_normal((2, 2), np.float32))
    keys = {"b": [19, 1, 1, 0], "users": [*KEYS[::-1], 3, 3, -(2**63), 2**63 - 1], "sparse.a": [1, 9], "single": []}
    expected = {name: model.tables[name].lookup(own) for name, own in keys.items()}
    for node in (2, SPARE):
        stream = Stream(client, node)
        for bounded_ms in (0, 500, 0):
            request = rows_request("m", keys, bounded_ms=bounded_ms)
            for response in (stream.ask(request), get_rows(client, node, "m", keys, bounded_ms=bounded_ms)):
                assert list(matrices(response)) == list(keys)
                np.testing.assert_equal(matrices(response), expected)
                assert (response.version, response.generation) == (0, 1)
                assert response.age_ms <= bounded_ms
        np.testing.assert_equal(arrays(get_tensors(client, node, "m")), initial)
        chosen = arrays(get_tensors(client, node, "m", names=["mean", "scale"], bounded_ms=500))
        assert list(chosen) == ["mean", "scale"]
        np.testing.assert_equal(chosen, {name: initial[name] for name in chosen})


@SERVERS
def test_large_results_are_divided(client, node, monkeypatch):
    """One part's rows need two frames between the servers, and tensors need several responses of a stream."""
    initial = {"w": np.arange(3000, dtype=np.float32), "bias": np.ones(10, np.float32)}
    tables = dict.fromkeys("ab", paramserver.table(4096, SGD, max_rows=200))
    model = client.model("m", initial, optimizer=SGD, initial=initial, tables=tables, block_bytes=4096)
    keys = {"a": np.arange(140), "b": np.arange(3)}
    found = matrices(get_rows(client, node, "m", keys))
    np.testing.assert_equal(found, {name: model.tables[name].lookup(own) for name, own in keys.items()})
    for module in (reads, service):
        monkeypatch.setattr(module, "RESPONSE_BYTES_MAX", 5000)
    assert "call StreamTensors" in refusal_of(get_tensors, client, node, "m").message
    stream = Stream(client, node, Method.STREAM_TENSORS)
    responses = [stream.ask(GetTensorsRequest(model="m"))]
    while responses[-1].more:
        responses.append(stream.receive())
    assert len(responses) == 3
    np.testing.assert_equal(arrays(*responses), initial)


@SERVERS
def test_an_invalid_request_fails_at_once_and_names_the_cause(cluster, client, node):
    members = Member("a", 10, 0.5, 1), Member("b", 10, 0.5, 2)
    counter(client, tables={"shared": replace(paramserver.table(64, SGD, max_rows=20), members=members)})
    with paramserver.Publisher(client, "published") as publisher:
        publisher.publish({"w": np.ones(3, np.float32)}, version=1)
    assert counts(get_rows(client, node, "m", {"ids": [1]})) == {0}
    began_s = client.clock.monotonic()
    for model, keys, fields, code, text in [
        ("other", {"ids": [1]}, {}, "NOT_FOUND", "no model 'other'"),
        ("", {"ids": [1]}, {}, "INVALID_ARGUMENT", "model: expected a name"),
        ("published", {"ids": [1]}, {}, "FAILED_PRECONDITION", "published weights"),
        ("m", {}, {}, "INVALID_ARGUMENT", "tables: expected 1 to"),
        ("m", {"id": [1]}, {}, "INVALID_ARGUMENT", "no table 'id'; its tables are 'ids', 'a', 'b'"),
        ("m", {"a": [10]}, {}, "INVALID_ARGUMENT", "keys from 0 to 9 for table 'a', received 10"),
        ("m", {"b": [-1]}, {}, "INVALID_ARGUMENT", "received -1"),
        ("m", {"a": [1] * 16_000}, {}, "INVALID_ARGUMENT", "divide the keys"),
        ("m", {"ids": [1] * 140_000}, {}, "INVALID_ARGUMENT", "at most 131,072 keys"),
        ("m", {"ids": [1] * 270_000}, {}, "INVALID_ARGUMENT", "at most 2,097,152 bytes"),
        ("m", {"ids": [1]}, {"bounded_ms": 10**8}, "INVALID_ARGUMENT", "bounded_ms"),
        ("m", {"ids": [1]}, {"cluster_name": "staging"}, "FAILED_PRECONDITION", "without a name, .* 'staging'"),
    ]:
        with pytest.raises(Refusal, match=text) as raised:
            get_rows(client, node, model, keys, **fields)
        assert raised.value.code == code, text
    assert "no tensor 'v'; its tensors are 'w'" in refusal_of(get_tensors, client, node, "m", names=["v"]).message
    assert client.clock.monotonic() - began_s < 2


@SERVERS
def test_a_synchronous_model_is_read_at_one_version(client, node, monkeypatch):
    """Step 1 reaches only the first group, so version 1 is the newest complete one."""
    count(model := counter(client)).result()
    assert counts(get_rows(client, node, "m", {"ids": KEYS})) == {1}
    send = ShardPush.run_from
    monkeypatch.setattr(ShardPush, "run_from", lambda self, *at: None if self.blocks.position else send(self, *at))
    count(model)
    sleep(1)
    assert {get_rows(client, SPARE, "m", {"ids": [key]}).version for key in KEYS[:12]} == {1, 2}
    rows, tensors = get_rows(client, node, "m", {"ids": KEYS}), get_tensors(client, node, "m")
    assert (rows.version, counts(rows), tensors.version, set(tensors.tensors[0].values)) == (1, {1}, 1, {1})


def test_a_server_that_is_cut_off_returns_nothing_older_than_requested(cluster, client):
    model = counter(client, mode=paramserver.asp())
    count(model).result()
    assert counts(get_rows(client, 1, "m", {"ids": KEYS})) == {1}
    with cluster.cut_off(1):
        count(model).result()
        stale = get_rows(client, 1, "m", {"ids": KEYS}, bounded_ms=MINUTE_MS)
        assert (counts(stale), stale.age_ms > 0) == ({1}, True)
        for bounded_ms in (0, stale.age_ms // 2):
            refusal = refusal_of(get_rows, client, 1, "m", {"ids": KEYS}, bounded_ms=bounded_ms, timeout_s=3)
            assert (refusal.code, "could not read 'm' within 2.7 s" in refusal.message) == ("UNAVAILABLE", True)
        assert counts(get_rows(client, SPARE, "m", {"ids": KEYS})) == {2}
    assert counts(get_rows(client, 1, "m", {"ids": KEYS})) == {2}


def test_an_idle_model_is_confirmed_by_probes_alone(client, monkeypatch):
    counter(client)
    stream, request = Stream(client, 1), rows_request("m", {"ids": KEYS})
    stream.ask(request)
    sleep(1)
    monkeypatch.setattr(Freshness, "confirm_all", None)
    assert [counts(stream.ask(request)) for _ in range(3)] == [{0}] * 3


@pytest.mark.parametrize("node", HOLDERS)
def test_a_probe_does_not_confirm_a_replica_that_has_missed_a_push(cluster, client, monkeypatch, node):
    """The server's replicas get no entries, but it can still call its peers."""
    monkeypatch.setattr(table_groups, "parts_for", lambda *_, **__: 1)
    model = counter(client, mode=paramserver.asp())
    stream, request = Stream(client, node), rows_request("m", {"ids": KEYS})
    stream.ask(request)
    sleep(1)
    assert counts(stream.ask(request)) == {0}
    network, send = cluster.fleet.world.network, Network.send
    monkeypatch.setattr(Network, "send", lambda _, a, b, *rest: None if node in (a, b) else send(network, a, b, *rest))
    count(model).result()
    assert counts(stream.ask(request)) == {1}


@pytest.mark.parametrize(("parts", "seed"), [(1, 0), (3, 1), *new_seeds("reads by name", 3)])
def test_concurrent_reads_include_every_acknowledged_push(cluster, client, monkeypatch, seed, parts):
    """Two streams per server read while a worker pushes at random times, and while each server is cut off in turn."""
    monkeypatch.setattr(table_groups, "parts_for", lambda *_, **__: parts)
    random, model = np.random.default_rng(seed), counter(client, mode=paramserver.asp())
    acknowledged, is_training = 0, True

    def read(node):
        reader, served = cluster.connect(), 0
        stream, request = Stream(reader, node), rows_request("m", {"ids": KEYS})
        while is_training:
            least = acknowledged
            try:
                assert min(counts(stream.ask(request))) >= least
                served += 1
            except Refusal:
                stream = Stream(reader, node)
            sleep(random.uniform(0, 0.05))
        return served

    def train(steps):
        nonlocal acknowledged
        for _ in range(steps):
            count(model).result()
            acknowledged += 1
            sleep(random.uniform(0, 0.6))

    readers = [cluster.start_thread(read, node) for node in HOLDERS * 2]
    for node in reversed(HOLDERS):  # Followers come before the first leader.
        train(2)
        sleep(1)  # The pushes have made the followers use the read index. They now return to probes.
        with cluster.cut_off(node):
            train(2)
    is_training = False
    assert min(one.result() for one in readers) > 10


def test_a_stream_continues_while_each_server_is_lost_in_turn(cluster, client):
    """Only the first read after a loss waits for the silent server."""
    model, stream, request = counter(client), Stream(client, SPARE), rows_request("m", {"ids": KEYS})
    for step, node in enumerate(HOLDERS, start=1):
        cluster.nodes[node].cut_power("a fault")
        count(model).result()
        assert counts(stream.ask(request)) == {step}
        began_s = client.clock.monotonic()
        assert counts(stream.ask(request)) == {step}
        assert client.clock.monotonic() - began_s < 0.5
        cluster.nodes[node].start()
        sleep(2)


def test_a_stream_does_not_go_back_at_a_replica_that_is_behind(cluster, client):
    """Server 1 misses a write, which raises no version. The stream sees the write, and can then reach only server 1."""
    model, network = counter(client, mode=paramserver.asp()), cluster.fleet.world.network
    stream, request = Stream(client, SPARE), rows_request("m", {"ids": KEYS}, bounded_ms=MINUTE_MS)

    def links(*pairs):
        return [link for a, b in pairs for link in ((a, b), (b, a))]

    assert counts(get_rows(client, 1, "m", {"ids": KEYS})) == {0}
    network.cut(links((1, 2), (1, 3), (1, SPARE)))
    model.tables["ids"].write(KEYS, np.ones((len(KEYS), 1), np.float32))
    assert counts(stream.ask(rows_request("m", {"ids": KEYS}))) == {1}
    network.heal(links((1, SPARE)))
    network.cut(links((2, SPARE), (3, SPARE)))
    assert counts(get_rows(client, SPARE, "m", {"ids": KEYS}, bounded_ms=MINUTE_MS)) == {0}
    assert refusal_of(stream.ask, request).code == "UNAVAILABLE"


@SERVERS
def test_a_stream_follows_a_change_before_the_old_model_is_deleted(client, node, monkeypatch):
    """An older metadata leader opens the new model while the groups keep the old one, and would confirm its rows."""
    model, stream, request = counter(client), Stream(client, node), rows_request("m", {"ids": KEYS})
    count(model).result()
    for _ in range(2):
        assert counts(stream.ask(request)) == {1}
    model.close()
    monkeypatch.setattr(ShardReconciler, "_awaits_predecessor", lambda *_: False)
    decide = ShardReconciler._next
    monkeypatch.setattr(
        ShardReconciler, "_next", lambda *given: None if isinstance(due := decide(*given), DeleteShard) else due
    )
    added = {"new": paramserver.table(2, SGD, max_rows=10)}
    count(counter(client, tables=added, change=paramserver.Change())).result()
    response = stream.ask(request)
    assert (counts(response), response.generation) == ({2}, 2)
    assert stream.ask(rows_request("m", {"new": [1]})).tables[0].dim == 2


@SERVERS
def test_a_stream_follows_a_division(client, node, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(table_groups, "parts_for", lambda *_, **__: 1)
        with counter(client) as model:
            count(model).result()
    stream, request = Stream(client, node), rows_request("m", {"ids": KEYS})
    assert (client.describe("m").parts, counts(stream.ask(request))) == (1, {1})
    assert client.divide("m").parts == 3
    count(counter(client)).result()
    assert [counts(stream.ask(request)) for _ in range(2)] == [{2}] * 2


@SERVERS
def test_a_bounded_stream_follows_a_change_growth_and_deletion(client, node):
    def shared(keys):
        members = Member("a", keys, 0.5, 1), Member("b", 10, 0.5, 2)
        return {"shared": replace(paramserver.table(2, SGD, max_rows=keys + 10), members=members)}

    stream, request = Stream(client, node), rows_request("m", {"ids": KEYS}, bounded_ms=MINUTE_MS)
    with counter(client) as model:
        count(model).result()
    assert counts(stream.ask(rows_request("m", {"ids": KEYS}))) == {1}
    counter(client, tables=shared(10), change=paramserver.Change()).close()
    sleep(1)
    response = stream.ask(request)
    assert (counts(response), response.generation) == ({1}, 2)
    counter(client, tables=shared(20)).close()
    assert len(stream.ask(rows_request("m", {"a": [19]})).tables[0].values) == 2
    client.delete("m")
    sleep(1)
    assert refusal_of(stream.ask, request).code == "NOT_FOUND"
