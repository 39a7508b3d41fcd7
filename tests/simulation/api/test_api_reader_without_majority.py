"""`GetRows` and `GetTensors` with ALLOW_STALE, at servers with and without replicas (R7 newest-reads)."""

from contextlib import closing, contextmanager

import numpy as np
import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.consensus.simulation.network import Network
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.v1.reader_pb2 import ALLOW_STALE
from tests.simulation.api.reader_calls import SPARE, ClusterWithSpare, Stream, get_rows, get_tensors, rows_request

SGD = paramserver.sgd(1.0)
KEYS = {"ids": [7]}
MODES = pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp()], ids=["bsp", "asp"])
SERVERS = pytest.mark.parametrize("node", [1, SPARE], ids=["with replicas", "without replicas"])


@pytest.fixture
def cluster():
    with closing(ClusterWithSpare()) as simulated:
        simulated.run(simulated.start)
        yield simulated


def counted_once(client, mode):
    tables = {"ids": paramserver.table(1, SGD, max_rows=100, init_scale=0.0)}
    model = client.model("m", optimizer=SGD, initial={"w": np.zeros(1, np.float32)}, tables=tables, rank=0, mode=mode)
    count(model)
    sleep(1)  # Every replica applies the push.
    return model


def count(model):
    model.push({"w": -np.ones(1)}, rows={"ids": (KEYS["ids"], -np.ones((1, 1)))}).result()


@contextmanager
def behind(monkeypatch):
    """Separate server 1 from the other servers with replicas. The server without replicas still reaches all."""
    send = Network.send

    def separated(network, sender, receiver, *rest):
        return None if {sender, receiver} in ({1, 2}, {1, 3}) else send(network, sender, receiver, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(Network, "send", separated)
        yield


def stale_values(client, node):
    """Return the row and the weight, each with whether it is unconfirmed."""
    rows = get_rows(client, node, "m", KEYS, consistency=ALLOW_STALE)
    tensors = get_tensors(client, node, "m", consistency=ALLOW_STALE)
    return {(rows.tables[0].values[0], rows.unconfirmed), (tensors.tensors[0].values[0], tensors.unconfirmed)}


@SERVERS
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_only_a_read_that_allows_stale_values_succeeds_without_a_majority(cluster, client, node, fault):
    counted_once(client, paramserver.bsp())
    assert stale_values(client, node) == {(1, False)}
    for lost in (2, 3):
        cluster.nodes[lost].kill("the test") if fault == "kill" else cluster.nodes[lost].pause()
    sleep(2)
    with pytest.raises(Refusal, match="ALLOW_STALE"):
        get_rows(client, node, "m", KEYS)
    assert stale_values(client, node) == {(1, True)}
    began_s = client.clock.monotonic()
    assert stale_values(client, node) == {(1, True)}
    assert client.clock.monotonic() - began_s < 0.5, "only the first read waits for the silent servers"


@MODES
def test_the_most_advanced_replica_responds(cluster, client, monkeypatch, mode):
    """Server 1 has missed a push, and the two survivors cannot reach each other."""
    model = counted_once(client, mode)
    with behind(monkeypatch):
        count(model)
        sleep(1)
        cluster.nodes[3].kill("the test")
        sleep(2)
        assert stale_values(client, SPARE) == {(2, True)}


@MODES
@pytest.mark.parametrize("write", ["push", "delete"])
def test_a_stream_fails_instead_of_going_back(cluster, client, monkeypatch, mode, write):
    """The only survivor has missed a write that the stream has returned. A new stream gets the survivor's state."""
    model, stream = counted_once(client, mode), Stream(client, SPARE)
    request = rows_request("m", KEYS, consistency=ALLOW_STALE)
    with behind(monkeypatch):
        count(model) if write == "push" else model.tables["ids"].delete(KEYS["ids"])
        assert list(stream.ask(request).tables[0].values) == [2 if write == "push" else 0]
        for lost in (2, 3):
            cluster.nodes[lost].kill("the test")
        sleep(2)
        with pytest.raises(Refusal):
            stream.ask(request)
        assert stale_values(client, SPARE) == {(1, True)}


@pytest.mark.parametrize(
    ("fields", "text"),
    [({"consistency": 7}, "0 or ALLOW_STALE"), ({"consistency": ALLOW_STALE, "bounded_ms": 5}, "any age")],
)
def test_an_invalid_consistency_is_rejected(client, fields, text):
    with pytest.raises(Refusal, match=text) as raised:
        get_rows(client, 1, "m", KEYS, **fields)
    assert raised.value.code == "INVALID_ARGUMENT"
