"""Pulls with too many blocks, a wrong placement epoch or a version that never arrives.

The server rejects invalid pulls. It limits how many pulls can wait, and for how long.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.server.calls.handlers import UNARY_BYTES_MAX
from paramserver.server.calls.limits import Limits
from paramserver.server.reads import pull as pull_module
from paramserver.server.reads.pull import PullService
from paramserver.server.shard.reads.blocks import BlockRead
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.raw_client import BLOCK_ELEMENTS, Client, detail, spec
from tests.unit.server.reads.reads_helpers import World
from tests.unit.server.shard.kit import MODEL, PLACEMENT, started

BLOCKS = 4
PULLS_MAX = 3
TEN_YEARS_S = 10 * 365 * 86_400.0
Code = grpc.StatusCode


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20), "--pulls-max", str(PULLS_MAX)))
    with Cluster(1, folder=tmp_path_factory.mktemp("bad-pulls"), options=options) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture(scope="module")
def anna(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "anna") as client:
        yield client.open_session()


@pytest.fixture(scope="module")
def model(anna: Client) -> pb.ModelDescription:
    created = anna.create(spec("model", blocks=BLOCKS, ranks=1))
    return anna.initialise(created, np.zeros(BLOCKS * BLOCK_ELEMENTS, np.float32))


@pytest.fixture
def data(cluster: Cluster) -> Iterator[Any]:
    with open_channel(cluster.addresses[1]) as channel:
        yield services.DataStub(channel)


@pytest.fixture(autouse=True)
def check_server_survives(cluster: Cluster) -> Iterator[None]:
    yield
    assert cluster.servers[1].running
    assert "Traceback" not in cluster.servers[1].output()


def pull_request(anna: Client, model: pb.ModelDescription, **fields: Any) -> pb.PullRequest:
    """Return a valid pull request, with `fields` overridden."""
    defaults = {
        "cluster": anna.cluster_id,
        "group": 1,
        "model": model.model,
        "generation": model.generation,
        "placement_epoch": model.placement_epoch,
        "version": 0,
    }
    return pb.PullRequest(**{**defaults, **fields})


def expect_rpc_error(call: Callable[[], Any]) -> grpc.RpcError:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    return caught.value


def counter(cluster: Cluster, name: str) -> int:
    return dict(cluster.status(1).counters).get(name, 0)  # type: ignore[union-attr]


# --- Oversized requests


@pytest.mark.parametrize("count", [Limits().pull_blocks_max + 1, 1_000_000])
def test_pull_of_too_many_blocks_is_rejected(
    cluster: Cluster, anna: Client, model: pb.ModelDescription, data: Any, count: int
) -> None:
    """A pull lists more than `pull_blocks_max` blocks. The error states the limit, and the server counts it."""
    before = counter(cluster, "refused_invalid")
    error = expect_rpc_error(lambda: list(data.Pull(pull_request(anna, model, blocks=range(count)), timeout=30)))
    assert error.code() is Code.INVALID_ARGUMENT
    assert (detail(error).field, detail(error).expected) == ("blocks", f"at most {Limits().pull_blocks_max}")
    assert counter(cluster, "refused_invalid") == before + 1


def test_pull_at_block_limit_passes_size_check(anna: Client, model: pb.ModelDescription, data: Any) -> None:
    """A pull lists exactly `pull_blocks_max` blocks. It fails only because those blocks do not exist."""
    request = pull_request(anna, model, blocks=range(Limits().pull_blocks_max))
    assert expect_rpc_error(lambda: list(data.Pull(request, timeout=30))).code() is Code.NOT_FOUND


def test_oversized_unary_request_is_rejected(cluster: Cluster, anna: Client) -> None:
    """A request to create a model with 600,000 tensors is rejected for its size in bytes."""
    many = spec("many")
    del many.tensors[:]
    many.tensors.extend([pb.TensorSpec(name="t")] * 600_000)
    error = expect_rpc_error(lambda: anna.create(many))
    assert many.ByteSize() > UNARY_BYTES_MAX
    assert (error.code(), detail(error).field) == (Code.INVALID_ARGUMENT, "request")
    assert detail(error).expected == f"at most {UNARY_BYTES_MAX} bytes"


# --- Placement epochs


@pytest.mark.parametrize("epoch", [0, 2, 2**61])
def test_wrong_placement_epoch_is_rejected(anna: Client, model: pb.ModelDescription, data: Any, epoch: int) -> None:
    """Pulls and pushes with a past or future epoch fail with STALE_EPOCH, which includes the current epoch."""
    scenario = expect_rpc_error(lambda: list(data.Pull(pull_request(anna, model, placement_epoch=epoch), timeout=30)))
    pushed = expect_rpc_error(anna.stream(model, 1, placement_epoch=epoch).receive)
    for error in (scenario, pushed):
        assert error.code() is Code.FAILED_PRECONDITION
        assert (detail(error).reason, detail(error).field) == ("STALE_EPOCH", "placement_epoch")
        assert detail(error).epoch == model.placement_epoch, "the error must include the current epoch"
        assert (detail(error).expected, detail(error).received) == (str(model.placement_epoch), str(epoch))


def test_replica_waits_for_future_placement_epoch_then_rejects() -> None:
    """A replica may be lagging, so it waits for a future epoch. At the deadline, it reports its own epoch."""
    node, _ = started()

    def read(epoch: int) -> Refusal:
        want = BlockRead(model=MODEL, generation=1, placement_epoch=epoch, block=0, version=0)
        with pytest.raises(Refusal) as caught:
            node.leader.reads.read(want, lambda: None, certain=False)
        return caught.value

    assert read(PLACEMENT - 1).reason is Reason.STALE_EPOCH
    assert read(PLACEMENT + 1).reason is Reason.NOT_READY

    async def scenario() -> None:
        world = World()
        world.replica.read = lambda want, wake: (_ for _ in ()).throw(read(PLACEMENT + 1))  # type: ignore[method-assign]
        rejection = await world.refusal(time_left_s=0.1)
        assert (rejection.reason, rejection.code) == (Reason.STALE_EPOCH, "FAILED_PRECONDITION")
        assert (rejection.epoch, rejection.received) == (PLACEMENT, str(PLACEMENT + 1))

    asyncio.run(scenario())


# --- Versions that never arrive


@pytest.mark.parametrize("deadline_s", [None, TEN_YEARS_S])
def test_server_deadline_limits_waiting_pull(monkeypatch: pytest.MonkeyPatch, deadline_s: float | None) -> None:
    """A pull has no deadline, or a deadline of ten years. The server ends it at its own deadline."""
    monkeypatch.setattr(pull_module, "SERVER_DEADLINE_MS", 50)

    async def scenario() -> None:
        world = World()
        rejection = await world.refusal(version=6, time_left_s=deadline_s)
        assert (rejection.reason, rejection.code) == (Reason.DEADLINE, "DEADLINE_EXCEEDED")
        assert world.puller.pulls == 0

    asyncio.run(asyncio.wait_for(scenario(), 30))


def test_number_of_waiting_pulls_is_limited(
    cluster: Cluster, anna: Client, model: pb.ModelDescription, data: Any
) -> None:
    """With `--pulls-max` pulls waiting, the next pull gets BUSY and a retry delay. After the waiting pulls are
    cancelled, a new pull succeeds.
    """
    never = pull_request(anna, model, version=10**9)
    waiting = [data.Pull(never) for _ in range(PULLS_MAX)]
    cluster.wait_for(lambda: cluster.status(1).gauges["pulls"] == PULLS_MAX, "the pulls to wait")  # type: ignore[union-attr]
    error = expect_rpc_error(lambda: list(data.Pull(never, timeout=30)))
    assert (error.code(), detail(error).reason) == (Code.RESOURCE_EXHAUSTED, "BUSY")
    assert detail(error).retry_after_ms > 0
    for call in waiting:
        call.cancel()
    cluster.wait_for(lambda: cluster.status(1).gauges["pulls"] == 0, "room")  # type: ignore[union-attr]
    assert len(list(data.Pull(pull_request(anna, model), timeout=30))) == BLOCKS


def test_pull_of_future_version_fails_at_deadline(anna: Client, model: pb.ModelDescription, data: Any) -> None:
    error = expect_rpc_error(lambda: list(data.Pull(pull_request(anna, model, version=10**9), timeout=0.3)))
    assert error.code() is Code.DEADLINE_EXCEEDED


def test_full_pull_service_rejects_immediately() -> None:
    """With `pulls_max=1` and one pull waiting, a second pull gets BUSY and the default retry delay."""

    async def scenario() -> None:
        world = World()
        world.puller = PullService(world.groups, world.puller._leaders, world.freshness, Limits(pulls_max=1))
        first = asyncio.create_task(world.frame(version=6))
        await asyncio.sleep(0)
        rejection = await world.refusal(version=6)
        assert (rejection.reason, rejection.retry_after_ms) == (Reason.BUSY, Limits().retry_after_ms)
        first.cancel()

    asyncio.run(scenario())
