"""Clients without our Python package, on real servers: the Node.js example, health checks and reflection."""

from __future__ import annotations

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import grpc
import numpy as np
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

import paramserver
from paramserver import LINEARIZABLE
from paramserver.admin.status import ask_cluster, block_states
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.net.one_cluster import NAME_VARIABLE
from paramserver.numerics.tables.spec import Member
from paramserver.v1.reader_pb2 import GetRowsRequest, GetTensorsRequest, TableKeys
from paramserver.v1.reader_pb2_grpc import ReaderStub
from paramserver.v1.standard.health_pb2 import HealthCheckRequest, HealthCheckResponse
from paramserver.v1.standard.health_pb2_grpc import HealthStub
from paramserver.v1.standard.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from paramserver.wire.methods import Method
from paramserver.worker.push.shard_push import ShardPush
from tests.abandoning import abandon_push
from tests.docs.protocol_vectors import VECTORS
from tests.process.node_helpers import NodeError, driven, needs_node, run_main
from tests.process.small import SMALL
from tests.process.timeouts import CALM

RANKS = 3
KEYS = np.arange(-100, 100)
SGD = paramserver.sgd(1.0)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture(scope="module")
def named():
    with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM, "--cluster-name", "production"))) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


@pytest.fixture(scope="module")
def node(cluster):
    with driven(cluster.endpoints) as ask:
        yield ask


def floats(hexadecimal):
    return np.frombuffer(bytes.fromhex(hexadecimal), "<f4")


def counter(client, name, mode, rank=None):
    """Open a model with three blocks and a table, in which each push of rank r adds 1 to column r."""
    zeros = {"w": np.zeros((1000, RANKS), np.float32)}
    tables = {"ids": paramserver.table(RANKS, SGD, max_rows=10_000, buckets=8, init_scale=0.0)}
    options = {"optimizer": SGD, "initial": zeros, "tables": tables, "block_bytes": 4096}
    return client.model(name, zeros, mode=mode, ranks=RANKS, rank=rank, **options)


def count(model):
    gradient = -np.eye(RANKS, dtype=np.float32)[model.rank]
    rows = {"ids": (KEYS, np.tile(gradient, (len(KEYS), 1)))}
    model.push({"w": np.tile(gradient, (1000, 1))}, rows=rows).result()


def assert_counted(model, pushes):
    assert (model.pull(consistency=LINEARIZABLE)["w"] == pushes).all()
    assert (model.tables["ids"].lookup(KEYS, consistency=LINEARIZABLE) == pushes).all()


@needs_node
def test_the_example_reproduces_the_test_vectors(node):
    assert node("vectors", VECTORS) == {
        "crc32c": [int(one["crc"], 16) for one in VECTORS["crc32c"]],
        "blocks": VECTORS["layout"]["blocks"],
        "parts": [[str(int(one["hash"], 16)), one["part"]] for one in VECTORS["parts"]],
        "lookup": VECTORS["lookup"]["bytes"].replace(" ", ""),
        "push": VECTORS["push"]["bytes"].replace(" ", ""),
    }


@needs_node
def test_reads_and_pushes_are_bit_identical_to_pythons(client, node):
    """Python and Node.js push the same steps to two models with a buffer, admission and a shared table.

    One part's rows need several frames. Node.js then reads from its model what Python reads from the other.
    """
    random = np.random.default_rng(1)
    shapes = {"w": (49, 50), "scale": (), "mean": (1100,)}
    initial = {name: random.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    shared = replace(paramserver.table(2, SGD, max_rows=20), members=(Member("a", 10, 0.5, 1), Member("b", 10, 0.5, 2)))
    tables = {
        "users": paramserver.table(3, paramserver.adam(0.1), max_rows=1000, buckets=8, admit_after=2),
        "wide": paramserver.table(4096, SGD, max_rows=200),
        "shared": shared,
    }
    keys = {"users": np.array([*KEYS, *KEYS[::3], 2**40]), "wide": np.arange(140), "a": [1, 9], "b": [1, 1, 0]}
    options = {"optimizer": paramserver.adam(0.1), "initial": initial, "buffers": ["mean"], "tables": tables}
    ours, theirs = (
        client.model(name, initial, mode=paramserver.asp(), rank=0, block_bytes=4096, **options)
        for name in ("by python", "by node")
    )
    theirs.close()
    node("open", "by node")
    assert node("claim", 0) == 0
    dims = {"users": 3, "wide": 4096, "a": 2, "b": 2}
    for _ in range(2):
        dense = {name: random.standard_normal(shape, np.float32) for name, shape in shapes.items()}
        rows = {
            name: (own, random.integers(-9, 9, (len(own), dims[name])) / np.float32(8)) for name, own in keys.items()
        }
        both = [1, 9, 2**32 + 1, 2**32 + 1, 2**32], np.concatenate([rows["a"][1], rows["b"][1]])
        stored = {"users": rows["users"], "wide": rows["wide"], "shared": both}
        ours.push({"w": dense["w"], "scale": dense["scale"]}, buffers={"mean": dense["mean"]}, rows=stored).result()
        sent = {name: {"keys": own, "gradients": gradients} for name, (own, gradients) in rows.items()}
        node("push", {name: np.ravel(values) for name, values in dense.items()}, sent)
    node("close")
    expected, found = ours.pull(consistency=LINEARIZABLE), node("tensors")["tensors"]
    assert found == {name: {"shape": list(shapes[name]), "values": expected[name].tobytes().hex()} for name in shapes}
    assert node("getTensors", "by node")["tensors"] == found
    for name, own in keys.items():
        asked = [*own, 5] if name in "ab" else [*own, -(2**63), 2**63 - 1]
        rows = ours.tables[name].lookup(np.array(asked), consistency=LINEARIZABLE)
        assert "".join(node("lookup", name, list(map(str, asked)))["rows"]) == rows.tobytes().hex(), name
        assert "".join(node("getRows", "by node", name, list(map(str, asked)))["rows"]) == rows.tobytes().hex(), name


@needs_node
def test_a_read_of_a_synchronous_model_has_one_version(cluster, client, node, monkeypatch):
    """Step 1 reaches only the first shard's group. Node.js reads version 1 of all blocks and parts."""
    zeros = {"w": np.zeros(3000, np.float32)}
    tables = {"ids": paramserver.table(1, SGD, max_rows=1000, buckets=8, init_scale=0.0)}
    model = client.model("steps", zeros, optimizer=SGD, initial=zeros, tables=tables, rank=0, block_bytes=4096)
    step = {"w": zeros["w"] - 1}, {"ids": (KEYS, np.full((len(KEYS), 1), -1, np.float32))}
    model.push(step[0], rows=step[1]).result()
    send = ShardPush.run_from
    monkeypatch.setattr(ShardPush, "run_from", lambda self, *at: None if self.blocks.position else send(self, *at))
    model.push(step[0], rows=step[1])
    abandon_push(model)
    first = client.describe("steps").shards[0].group
    number = client.describe("steps").model

    def is_ahead():
        states = block_states(ask_cluster(list(cluster.addresses.values()), blocks=True, model=number), number)
        return {one.version for (group, _), own in states.items() if group == first for one in own.values()} == {2}

    cluster.wait_for(is_ahead, "a part of step 1", 100)
    tensors, rows = node("getTensors", "steps"), node("getRows", "steps", "ids", KEYS)
    assert (tensors["version"], set(floats(tensors["tensors"]["w"]["values"]))) == (1, {1})
    assert (rows["version"], set(floats("".join(rows["rows"])))) == (1, {1})
    model.close(release=False)


@needs_node
def test_node_does_not_repeat_a_request_that_grpc_rejects_for_its_size(node):
    """A repeated request would report the error of each server."""
    with pytest.raises(NodeError, match="RESOURCE_EXHAUSTED") as raised:
        node("getRows", "any", "ids", [1] * 600_000)
    assert str(raised.value).count("larger than max") == 1


@needs_node
def test_a_repeated_or_interrupted_push_counts_once(client, node):
    """The responses to step 0 are lost. Step 1 reaches one group, and the rank's next worker completes it."""
    model = counter(client, "repeated", paramserver.ssp(5), 0)
    node("open", "repeated")
    with pytest.raises(NodeError, match="RANK_TAKEN"):
        node("claim", 0)
    assert node("claim", 2) == 0
    assert node("countWithLostResponses", KEYS) == ["DUPLICATE"]
    with pytest.raises(NodeError, match="interrupted"):
        node("countPartly", KEYS)
    assert set(model.pull(consistency=LINEARIZABLE)["w"][:, 2]) == {1, 2}
    node("close")
    assert node("claim", 2) == 1
    assert node("count", KEYS) == 2
    node("close")
    assert_counted(model, [0, 0, 2])


@needs_node
def test_the_commands_of_the_example(cluster, client):
    model = counter(client, "commands", paramserver.asp())
    assert json.loads(run_main(cluster.endpoints, "train", "commands", "1", "2").stdout) == {"rank": 1, "step": 2}
    assert (model.pull(consistency=LINEARIZABLE)["w"] == 1).all()
    printed = json.loads(run_main(cluster.endpoints, "rows", "commands", "ids", "7", "-1").stdout)
    assert printed == {"version": 2, "rows": [[0, 0, 0]] * 2}
    failed = run_main(cluster.endpoints, "tensors", "missing")
    assert (failed.returncode, failed.stderr.partition(":")[0]) == (1, "NOT_FOUND")


@needs_node
def test_the_example_skips_the_servers_of_another_cluster(cluster, client, named):
    """The first address belongs to a cluster without a name, which has a model of the same name."""
    counter(client, "twice", paramserver.asp())
    with paramserver.connect(named.addresses[1], timeout=100) as other:
        model = counter(other, "twice", paramserver.asp())
        model.tables["ids"].write([7], np.float32([[1, 2, 3]]))
        both, production = f"{cluster.addresses[1]},{named.addresses[1]}", {NAME_VARIABLE: "production"}
        assert json.loads(run_main(both, "rows", "twice", "ids", "7", **production).stdout)["rows"] == [[1, 2, 3]]
        assert run_main(both, "train", "twice", "0", "1", **production).returncode == 0
        assert (model.pull(consistency=LINEARIZABLE)["w"] == 1).all()
    for words in (("tensors", "twice"), ("train", "twice", "0", "1")):
        assert "production" in run_main(cluster.endpoints, *words, **production).stderr


def test_a_server_without_replicas_serves_the_largest_response(named):
    """Its calls to the other server must each fit one frame, and its response must fit gRPC's default limit."""
    initial, keys = {"w": np.arange(990_000, dtype=np.float32)}, np.arange(1000)
    with paramserver.connect(named.addresses[1], timeout=100) as client:
        tables = {"wide": paramserver.table(1000, SGD, max_rows=10)}
        model = client.model("large", initial, optimizer=SGD, initial=initial, tables=tables)
        expected = model.tables["wide"].lookup(keys)
    assert named.command("node", "add", f"2={named.join(2)}").returncode == 0
    with open_channel(named.addresses[2]) as channel:
        stub, asked = ReaderStub(channel), [TableKeys(table="wide", keys=keys.tolist())]
        assert stub.GetRows(GetRowsRequest(model="large", tables=asked)).tables[0].values == expected.ravel().tolist()
        assert stub.GetTensors(GetTensorsRequest(model="large")).tensors[0].values == initial["w"].tolist()


def test_one_stream_serves_pipelined_requests_in_order(cluster, client):
    model = counter(client, "pipelined", paramserver.asp())
    model.tables["ids"].write(KEYS, np.float32(KEYS).repeat(RANKS).reshape(-1, RANKS))
    requests = [GetRowsRequest(model="pipelined", tables=[TableKeys(table="ids", keys=[key])]) for key in KEYS]
    with open_channel(cluster.addresses[2]) as channel:
        assert [one.tables[0].values[0] for one in ReaderStub(channel).StreamRows(iter(requests))] == KEYS.tolist()


@needs_node
def test_pushes_count_once_alongside_python_workers_while_leaders_die(cluster, client, node):
    """Node.js keeps its rank while two Python workers join and leave. A data group and then group 0 lose a leader."""
    reader, stop, steps = counter(client, "together", paramserver.asp()), threading.Event(), [0] * RANKS
    node("open", "together")
    node("claim", 2)

    def train(rank):
        with contextlib.nullcontext() if rank == 2 else counter(client, "together", paramserver.asp(), rank) as model:
            while not stop.is_set():
                count(model) if model else node("count", KEYS)
                steps[rank] += 1

    def await_progress(work):
        before = np.array(steps)
        cluster.wait_for(
            lambda: int(min(steps - before)) >= 2 or any(one.done() for one in work), "steps of all ranks", 100
        )

    for group in (reader.groups[0], 0):
        stop.clear()
        with ThreadPoolExecutor(RANKS) as pool:
            work = [pool.submit(train, rank) for rank in range(RANKS)]
            try:
                await_progress(work)
                cluster.kill(killed := cluster.leader_of(group))
                await_progress(work)
            finally:
                stop.set()
        assert [one.result() for one in work] == [None] * RANKS
        cluster.start_server(killed)
    node("close")
    assert_counted(reader, steps)
    assert (floats(node("tensors")["tensors"]["w"]["values"]).reshape(-1, RANKS) == steps).all()


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_reflection_describes_every_service(cluster, version):
    questions = [
        ServerReflectionRequest(list_services=""),
        ServerReflectionRequest(file_containing_symbol="paramserver.v1.Data.Pull"),
        ServerReflectionRequest(file_containing_symbol="grpc.health.v1.Health"),
        ServerReflectionRequest(file_by_filename="paramserver/v1/paramserver.proto"),
        ServerReflectionRequest(file_containing_symbol="paramserver.v1.Reader"),
        ServerReflectionRequest(file_containing_symbol="paramserver.v1.Nothing"),
        ServerReflectionRequest(),
    ]
    with open_channel(cluster.addresses[1]) as channel:
        call = channel.stream_stream(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo")
        responses = call(one.SerializeToString() for one in questions)
        listed, *found, unknown, empty = map(ServerReflectionResponse.FromString, responses)
    services = {one.name for one in listed.list_services_response.service}
    standard = {"grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection"}
    assert services == {one.path.split("/")[1] for one in Method} | standard
    files = [FileDescriptorProto.FromString(one.file_descriptor_response.file_descriptor_proto[0]) for one in found]
    assert [one.package for one in files] == ["paramserver.v1", "grpc.health.v1", "paramserver.v1", "paramserver.v1"]
    assert (files[-1].name, files[-1].dependency) == ("paramserver/v1/reader.proto", [])
    assert {one.error_response.error_code for one in (unknown, empty)} == {grpc.StatusCode.NOT_FOUND.value[0]}


def test_a_server_is_healthy_while_it_has_a_quorum(cluster):
    """This test comes last, because it ends two servers."""
    with open_channel(cluster.addresses[1]) as channel:
        stub = HealthStub(channel)
        statuses = (one.status for one in stub.Watch(HealthCheckRequest(service="paramserver.v1.Data")))
        assert HealthCheckResponse.SERVING in statuses
        with pytest.raises(grpc.RpcError) as error:
            stub.Check(HealthCheckRequest(service="together"))
        assert error.value.code() is grpc.StatusCode.NOT_FOUND
        cluster.kill(2)
        cluster.kill(3)
        assert HealthCheckResponse.NOT_SERVING in statuses
        assert stub.Check(HealthCheckRequest()).status == HealthCheckResponse.NOT_SERVING
