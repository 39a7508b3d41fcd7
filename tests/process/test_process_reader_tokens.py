"""A reader's token gets weights, and no training state (A2 readers-get-weights)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.lab.cluster import Cluster
from paramserver.model.versions import state_name
from paramserver.net.channels import open_channel
from paramserver.net.tls import Tls, certificates_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import reader_pb2
from paramserver.wire.methods import Method
from tests.process.raw_client import caught_up
from tests.process.tokens_helpers import ONES, ZEROS, made
from tests.process.tokens_helpers import cluster as cluster
from tests.process.tokens_helpers import folder as folder

COMPAT = Path(__file__).parents[1] / "compat"
DENIED = "covers only weights"


@pytest.fixture(scope="module")
def tokens(cluster: Cluster, folder: Path) -> dict[str, Tls]:
    return {role: made(cluster, folder, role) for role in ("reader", "worker")}


@pytest.fixture
def reader(cluster: Cluster, tokens: dict[str, Tls]) -> Iterator[paramserver.Client]:
    with paramserver.connect(cluster.endpoints, tls=tokens["reader"]) as client:
        yield client


@pytest.fixture
def worker(cluster: Cluster, tokens: dict[str, Tls]) -> Iterator[paramserver.Client]:
    with paramserver.connect(cluster.endpoints, tls=tokens["worker"]) as client:
        yield client


def denied(cluster: Cluster, tokens: dict[str, Tls], method: Method, request) -> set[str]:
    """Return the roles to which node 1 denies the call."""
    found = set()
    for role, shown in tokens.items():
        with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
            try:
                list(channel.unary_stream(method.path)(request.SerializeToString(), timeout=60))
            except grpc.RpcError as error:
                found |= {role} if DENIED in error.details() else set()
    return found


def test_a_reader_gets_no_optimizer_state(cluster, tokens, worker) -> None:
    """After one step, Adam's first moment is a multiple of the gradient."""
    tables = {"t": paramserver.table(dim=4, optimizer=paramserver.adagrad(0.1), max_rows=100)}
    model = worker.model("adam", ZEROS, optimizer=paramserver.adam(0.1), rank=0, initial=ZEROS, tables=tables)
    model.push_pull(ONES, rows={"t": (np.arange(2), np.ones((2, 4)))}).result()
    caught_up(cluster)
    described = worker.describe("adam")
    about = {"cluster": worker._cluster.identity, "model": described.model, "generation": described.generation}
    about |= {"group": described.shards[0].group, "version": 1}
    for state, roles in (False, set()), (True, {"reader"}):
        assert denied(cluster, tokens, Method.PULL, pb.PullRequest(**about, part=int(state), current=state)) == roles
        page = pb.LookupRequest(**about, block=1, page=pb.PageRequest(state=state))
        assert denied(cluster, tokens, Method.LOOKUP, page) == roles


def test_a_reader_gets_no_shared_state(cluster, tokens, worker, reader) -> None:
    """An optimizer on the workers keeps its state in an internal model."""
    worker.load(COMPAT / "checkpoint-2-shared.npz", name="shared")
    (store,) = (one.name for one in worker.models() if one.name.startswith("shared.state-"))
    assert paramserver.Subscriber(reader, "shared").pull()
    assert worker.model(store).pull()
    with pytest.raises(FailedPrecondition, match=DENIED):
        reader.model(store).pull()
    assert denied(cluster, tokens, Method.GET_TENSORS, reader_pb2.GetTensorsRequest(model=store)) == {"reader"}


def test_a_reader_gets_no_published_state(worker, reader) -> None:
    """This is where a Flower run keeps the generator of its privacy noise."""
    with paramserver.Publisher(worker, name := state_name("federated")) as publisher:
        publisher.publish(ONES, version=1)
    assert paramserver.Subscriber(worker, name).pull()
    with pytest.raises(FailedPrecondition, match=DENIED):
        paramserver.Subscriber(reader, name).pull()
