"""A running server rejects malformed, oversized and invalid gRPC requests.

After each test, the server must still be running, without alarms or tracebacks.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.raw_client import BLOCK_ELEMENTS, Client, block_of, detail, spec

BLOCKS = 6
UNARY = {
    "Catalogue": [
        "DescribeCluster",
        "OpenSession",
        "CreateModel",
        "DescribeModel",
        "ClaimInitialization",
        "OpenModel",
        "ClaimRank",
        "RenewLease",
        "ReleaseRank",
        "SetLearningRate",
        "PinModel",
        "ReleasePin",
        "ListModels",
        "Publish",
        "RollBack",
    ],
    "Admin": ["Status"],
    "Internal": ["Execute"],
}
SERVER_STREAMS = {"Watch": ["Announcements"], "Data": ["Pull"]}
STREAMS = {"Data": ["PushPull", "Initialize"]}
Code = grpc.StatusCode


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A single-node cluster, so node 1 leads every group."""
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20)))
    with Cluster(1, folder=tmp_path_factory.mktemp("bad-input"), options=options) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture(scope="module")
def channel(cluster: Cluster) -> Iterator[grpc.Channel]:
    with open_channel(cluster.addresses[1]) as opened:
        yield opened


@pytest.fixture(scope="module")
def anna(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "anna") as client:
        yield client.open_session()


@pytest.fixture(scope="module")
def model(anna: Client) -> pb.ModelDescription:
    """An open model with one rank and six blocks of zeros."""
    created = anna.create(spec("model", blocks=BLOCKS, ranks=1))
    return anna.initialise(created, np.zeros(BLOCKS * BLOCK_ELEMENTS, np.float32))


@pytest.fixture(autouse=True)
def check_server_survives(cluster: Cluster, channel: grpc.Channel) -> Iterator[None]:
    yield
    stub: Any = services.AdminStub(channel)
    response = stub.Status(pb.StatusRequest(blocks=True), timeout=30)
    assert not response.alarms
    assert cluster.servers[1].running
    assert "Traceback" not in cluster.servers[1].output()


def expect_rpc_error(call: Callable[[], Any]) -> grpc.RpcError:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    assert "Traceback" not in (caught.value.details() or "")
    return caught.value


# --- Random bytes, truncated messages and unknown methods


def unparsable_messages() -> list[bytes]:
    """Return byte strings that protobuf cannot parse, such as a truncated tag, length or number."""
    return [b"\xff", b"\x0a\xff\xff\xff\xff\x0f", b"\x08\x80", random.Random(1).randbytes(100)[:50] + b"\xff" * 11]


@pytest.mark.parametrize("method", [f"{service}/{name}" for service, names in UNARY.items() for name in names])
def test_unary_method_rejects_unparsable_bytes(channel: grpc.Channel, method: str) -> None:
    call = channel.unary_unary(f"/paramserver.v1.{method}")
    for data in unparsable_messages():
        error = expect_rpc_error(lambda data=data: call(data, timeout=30))
        assert (error.code(), detail(error).field) == (Code.INVALID_ARGUMENT, "request")


@pytest.mark.parametrize("method", [f"{service}/{name}" for service, names in UNARY.items() for name in names])
def test_random_bytes_cause_no_internal_error(channel: grpc.Channel, method: str) -> None:
    """Random bytes can parse as a message with unknown fields. Each call succeeds or fails with a client error."""
    call, source = channel.unary_unary(f"/paramserver.v1.{method}"), random.Random(method)
    sizes = [0, 1, 2, 3, 5, 8, 100, 10_000]
    codes = {call.future(source.randbytes(size), timeout=30).code() for size in sizes}
    assert codes <= {Code.OK, Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION, Code.NOT_FOUND}


@pytest.mark.parametrize("method", [f"{service}/{name}" for service, names in SERVER_STREAMS.items() for name in names])
def test_server_streaming_method_rejects_unparsable_bytes(channel: grpc.Channel, method: str) -> None:
    call = channel.unary_stream(f"/paramserver.v1.{method}")
    for data in unparsable_messages():
        assert expect_rpc_error(lambda data=data: list(call(data, timeout=30))).code() is Code.INVALID_ARGUMENT


@pytest.mark.parametrize("method", [f"{service}/{name}" for service, names in STREAMS.items() for name in names])
def test_bidirectional_stream_rejects_unparsable_frame(channel: grpc.Channel, method: str) -> None:
    call = channel.stream_stream(f"/paramserver.v1.{method}")
    for data in [b"", *unparsable_messages()]:
        assert expect_rpc_error(lambda data=data: list(call(iter([data]), timeout=30))).code() is Code.INVALID_ARGUMENT


def test_stream_without_hello_is_rejected(channel: grpc.Channel) -> None:
    call = channel.stream_stream("/paramserver.v1.Data/PushPull")
    assert detail(expect_rpc_error(lambda: list(call(iter([]), timeout=30)))).field == "hello"


def test_unknown_method_is_unimplemented(channel: grpc.Channel) -> None:
    for method in ("/paramserver.v1.Catalogue/DropEverything", "/nobody.Home/Is"):
        assert (
            expect_rpc_error(lambda method=method: channel.unary_unary(method)(b"", timeout=30)).code()
            is Code.UNIMPLEMENTED
        )


# --- Size limits


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_oversized_message_is_rejected_even_when_compressed(
    channel: grpc.Channel, compression: grpc.Compression
) -> None:
    call = channel.unary_unary("/paramserver.v1.Catalogue/CreateModel")
    error = expect_rpc_error(lambda: call(bytes(32 << 20), timeout=30, compression=compression))
    assert error.code() is Code.RESOURCE_EXHAUSTED
    assert "larger than max" in error.details()  # The protocol tells clients not to repeat such a request.


def test_payload_above_maximum_block_size_is_rejected(anna: Client, model: pb.ModelDescription) -> None:
    stream = open_push_stream(anna, model)
    stream.push(0, 0, np.zeros((3 << 20) // 4, np.float32))
    error = expect_rpc_error(stream.receive)
    assert error.code() is Code.INVALID_ARGUMENT
    assert detail(error).field == "payload"


# --- Lengths, shapes and types


def open_push_stream(anna: Client, opened: pb.ModelDescription, **fields: Any) -> Any:
    """Open a push stream for rank 0. If `fields` override the hello, leave the first response to the caller."""
    claim = anna.claim_rank(opened, 0)
    wanted = {"rank": 0, "lease_epoch": claim.lease_epoch, "view": claim.view.number, **fields}
    stream = anna.stream(opened, 1, node=1, **wanted)
    if not fields:
        assert stream.receive().header.status == pb.STREAM_OPEN
    return stream


@pytest.mark.parametrize("elements", [0, 1, BLOCK_ELEMENTS - 1, BLOCK_ELEMENTS + 1])
def test_wrong_payload_size_error_states_both_sizes(anna: Client, model: pb.ModelDescription, elements: int) -> None:
    stream = open_push_stream(anna, model)
    stream.push(0, 0, np.zeros(elements, np.float32))
    error = expect_rpc_error(stream.receive)
    assert error.code() is Code.INVALID_ARGUMENT
    assert str(BLOCK_ELEMENTS * 4) in error.details()
    assert str(elements * 4) in error.details()


def test_payload_with_bad_checksum_is_rejected(anna: Client, model: pb.ModelDescription) -> None:
    stream = open_push_stream(anna, model)
    stream.push(0, 0, np.zeros(BLOCK_ELEMENTS, np.float32), crc=12345)
    error = expect_rpc_error(stream.receive)
    assert (error.code(), detail(error).reason) == (Code.INVALID_ARGUMENT, "CHECKSUM")


@pytest.mark.parametrize(
    ("shape", "dtype"),
    [
        ([-1], pb.FLOAT32),
        ([0], pb.FLOAT32),
        ([3, 0, 2], pb.FLOAT32),
        ([2**62, 2**62], pb.FLOAT32),
        ([2**40], pb.FLOAT32),
        ([1] * 33, pb.FLOAT32),
        ([4], pb.DTYPE_UNSPECIFIED),
        ([4], 99),
    ],
)
def test_invalid_tensor_shape_or_dtype_is_rejected(anna: Client, shape: list[int], dtype: int) -> None:
    wanted = spec("impossible")
    del wanted.tensors[:]
    wanted.tensors.add(name="w", shape=shape, dtype=dtype)
    error = expect_rpc_error(lambda: anna.create(wanted))
    assert error.code() is Code.INVALID_ARGUMENT
    assert detail(error).field.startswith("tensors[0].")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("ranks", 0),
        ("ranks", 1025),
        ("block_bytes", 100),
        ("block_bytes", 2**31),
        ("reduction", 9),
        ("non_finite", 9),
        ("log_codec", 4),
    ],
)
def test_invalid_spec_field_is_rejected_by_name(anna: Client, field: str, value: int) -> None:
    wanted = spec("impossible")
    setattr(wanted, field, value)
    error = expect_rpc_error(lambda: anna.create(wanted))
    assert (error.code(), detail(error).field) == (Code.INVALID_ARGUMENT, field)


def test_all_spec_problems_are_reported_together(anna: Client) -> None:
    wanted = spec("a/b", ranks=1025)
    wanted.optimizer.sgd.learning_rate = float("nan")
    error = expect_rpc_error(lambda: anna.create(wanted))
    assert all(field in error.details() for field in ("name", "ranks", "learning_rate"))


# --- Names


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("CreateModel", {}),
        ("CreateModel", {"stripes": True}),
        ("LoadModel", {"stripes": True, "shifts": True}),
    ],
)
def test_an_unsupported_client_is_told_to_upgrade(anna: Client, method: str, fields: dict[str, bool]) -> None:
    kind = getattr(pb, f"{method}Request")
    error = expect_rpc_error(lambda: anna.command(method, kind, spec=spec("unsupported"), **fields))
    assert error.code() is Code.FAILED_PRECONDITION
    assert "older than 0.12.0" in (error.details() or "")
    assert "upgrade the client" in detail(error).hint


def test_unknown_model_or_block_is_not_found(anna: Client, model: pb.ModelDescription) -> None:
    """Describing an unknown model, claiming one of its ranks and pushing a block past the end of a model all fail
    with NOT_FOUND.
    """
    for request in (pb.DescribeModelRequest(name="nobody"), pb.DescribeModelRequest(model=999)):
        assert expect_rpc_error(lambda request=request: anna.call("DescribeModel", request)).code() is Code.NOT_FOUND
    unknown = pb.ModelDescription(model=999, generation=1)
    assert expect_rpc_error(lambda: anna.claim_rank(unknown, 0)).code() is Code.NOT_FOUND
    stream = open_push_stream(anna, model)
    stream.push(BLOCKS, 0, np.zeros(BLOCK_ELEMENTS, np.float32))
    error = expect_rpc_error(stream.receive)
    assert (error.code(), detail(error).field) == (Code.NOT_FOUND, "block")


@pytest.mark.parametrize("change", ["shape", "optimizer", "ranks", "log_codec"])
def test_creating_existing_model_with_different_spec_is_rejected(
    anna: Client, model: pb.ModelDescription, change: str
) -> None:
    """One field differs from the stored spec. The ALREADY_EXISTS error includes both values."""
    wanted = pb.ModelSpec()
    wanted.CopyFrom(model.spec)
    if change == "shape":
        wanted.tensors[0].shape[:] = [5]
    elif change == "optimizer":
        wanted.optimizer.adam.MergeFrom(pb.Adam(learning_rate=0.25, beta1=0.9, beta2=0.99, epsilon=1e-8))
    elif change == "log_codec":
        wanted.log_codec = pb.BF16
    else:
        wanted.ranks = 7
    error = expect_rpc_error(lambda: anna.create(wanted))
    assert error.code() is Code.ALREADY_EXISTS
    error_detail = detail(error)
    if change == "log_codec":
        assert ("FP32" in error_detail.expected, "BF16" in error_detail.received) == (True, True)
    assert error_detail.expected
    assert error_detail.received
    assert error_detail.expected != error_detail.received


@pytest.mark.parametrize(
    "name", ["", "x" * 201, "a\nb", "\x1b[31mred", "../etc/passwd", "/abs", "a\\b", ".hidden", " a"]
)
def test_invalid_model_or_tensor_name_is_rejected(anna: Client, name: str) -> None:
    error = expect_rpc_error(lambda: anna.create(spec(name)))
    assert (error.code(), detail(error).field) == (Code.INVALID_ARGUMENT, "name")
    assert "\x1b" not in error.details()
    wanted = spec("fine")
    wanted.tensors[0].name = name
    assert detail(expect_rpc_error(lambda: anna.create(wanted))).field == "tensors[0].name"


# --- Steps


def test_step_far_ahead_is_rejected(anna: Client, model: pb.ModelDescription) -> None:
    stream = open_push_stream(anna, model)
    stream.push(0, 2, np.zeros(BLOCK_ELEMENTS, np.float32))
    error = expect_rpc_error(stream.receive)
    assert (error.code(), detail(error).reason) == (Code.FAILED_PRECONDITION, "FAR_AHEAD")
    assert detail(error).version == 0


def test_step_beyond_int64_is_rejected(anna: Client, model: pb.ModelDescription) -> None:
    stream = open_push_stream(anna, model)
    stream.push(0, 2**63, np.zeros(BLOCK_ELEMENTS, np.float32))
    assert detail(expect_rpc_error(stream.receive)).field == "step"


def test_old_step_gets_duplicate_with_current_version(anna: Client) -> None:
    """A rank pushes step 1 again after three steps. The response is DUPLICATE with version 3."""
    created = anna.create(spec("behind", blocks=1, ranks=1))
    opened = anna.initialise(created, np.zeros(BLOCK_ELEMENTS, np.float32))
    stream = open_push_stream(anna, opened)
    for step in (0, 1, 2):
        stream.push(0, step, np.ones(BLOCK_ELEMENTS, np.float32))
        assert stream.receive().header.version == step + 1
    stream.push(0, 1, np.ones(BLOCK_ELEMENTS, np.float32))
    assert (reply := stream.receive()).header.status == pb.DUPLICATE
    assert reply.header.version == 3
    stream.cancel()


# --- Ranks, leases and epochs


def test_claim_of_held_rank_is_rejected(cluster: Cluster, anna: Client, model: pb.ModelDescription) -> None:
    """A second worker claims rank 0. The error names the holder and when its lease expires."""
    anna.claim_rank(model, 0)
    with Client(cluster, "bert") as bert:
        error = expect_rpc_error(lambda: bert.open_session().claim_rank(model, 0))
    assert error.code() is Code.FAILED_PRECONDITION
    assert detail(error).holder.startswith("anna")
    assert detail(error).lease_ends_ms > 0


@pytest.mark.parametrize(
    ("fields", "code", "field"),
    [
        ({"placement_epoch": 9}, Code.FAILED_PRECONDITION, "placement_epoch"),
        ({"lease_epoch": 10**6}, Code.FAILED_PRECONDITION, "hello.lease_epoch"),
        ({"rank": 63}, Code.INVALID_ARGUMENT, "hello.rank"),
        ({"generation": 9}, Code.NOT_FOUND, "hello.model"),
        ({"model": 999}, Code.NOT_FOUND, "hello.model"),
        ({"group": 9}, Code.NOT_FOUND, "hello.group"),
        ({"cluster": b"c" * 16}, Code.FAILED_PRECONDITION, "hello.cluster"),
        ({"cluster": b"c"}, Code.INVALID_ARGUMENT, "hello.cluster"),
        ({"protocol": 7}, Code.INVALID_ARGUMENT, "hello.protocol"),
        ({"weights_codec": 9}, Code.INVALID_ARGUMENT, "hello.weights_codec"),
    ],
)
def test_mismatched_hello_is_rejected(
    anna: Client, model: pb.ModelDescription, fields: dict[str, Any], code: grpc.StatusCode, field: str
) -> None:
    """One field of a push stream's hello is wrong. The error has the expected status code and names that field."""
    error = expect_rpc_error(open_push_stream(anna, model, **fields).receive)
    assert (error.code(), detail(error).field) == (code, field)
    if field == "placement_epoch":
        assert detail(error).epoch == 1


def test_invalid_session_credentials_are_rejected(cluster: Cluster, anna: Client, model: pb.ModelDescription) -> None:
    """A client uses another client's session, an unknown session and a short secret. Each rank claim fails."""
    with Client(cluster, "mallory") as mallory:
        mallory.session = anna.session
        error = expect_rpc_error(lambda: mallory.claim_rank(model, 0))
        assert error.code() is Code.PERMISSION_DENIED
        mallory.session = 10**6
        assert detail(expect_rpc_error(lambda: mallory.claim_rank(model, 0))).reason == "UNKNOWN_SESSION"
        mallory.secret = b"short"
        assert detail(expect_rpc_error(lambda: mallory.claim_rank(model, 0))).field == "secret"


# --- Pulls


def test_pull_of_future_version_fails_at_deadline(anna: Client, model: pb.ModelDescription) -> None:
    error = expect_rpc_error(lambda: anna.pull(model, node=1, version=10**9, timeout_s=0.3))
    assert error.code() is Code.DEADLINE_EXCEEDED


@pytest.mark.parametrize("blocks", [[1, 0], [2, 2], [0, 1, 1]])
def test_pull_of_unsorted_or_repeated_blocks_is_rejected(
    anna: Client, channel: grpc.Channel, model: Any, blocks: list[int]
) -> None:
    request = pull_request(anna, model, blocks=blocks, version=0)
    error = expect_rpc_error(lambda: list(services.DataStub(channel).Pull(request, timeout=30)))
    assert error.code() is Code.INVALID_ARGUMENT
    assert detail(error).field.startswith("blocks[")


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({}, Code.INVALID_ARGUMENT),
        ({"version": 2**63}, Code.INVALID_ARGUMENT),
        ({"version": 0, "codec": 9}, Code.INVALID_ARGUMENT),
        ({"version": 0, "if_newer_than": 0}, Code.INVALID_ARGUMENT),
        ({"min_version": 0, "if_newer_than": 2**63}, Code.INVALID_ARGUMENT),
        ({"version": 0, "model": 999}, Code.NOT_FOUND),
        ({"version": 0, "group": 9}, Code.NOT_FOUND),
        ({"version": 0, "group": 0}, Code.NOT_FOUND),
        ({"version": 0, "blocks": [BLOCKS]}, Code.NOT_FOUND),
        ({"version": 0, "placement_epoch": 2}, Code.FAILED_PRECONDITION),
        ({"version": 0, "cluster": b"another cluster!"}, Code.FAILED_PRECONDITION),
    ],
)
def test_invalid_pull_fails_with_expected_status(
    anna: Client, channel: grpc.Channel, model: Any, fields: dict[str, Any], code: Code
) -> None:
    request = pull_request(anna, model, **fields)
    assert expect_rpc_error(lambda: list(services.DataStub(channel).Pull(request, timeout=30))).code() is code


def pull_request(anna: Client, opened: pb.ModelDescription, **fields: Any) -> pb.PullRequest:
    wanted = {
        "cluster": anna.cluster_id,
        "group": 1,
        "model": opened.model,
        "generation": opened.generation,
        "placement_epoch": opened.placement_epoch,
        **fields,
    }
    return pb.PullRequest(**wanted)


# --- Final checks


def test_rejected_requests_left_model_unchanged(anna: Client, model: pb.ModelDescription) -> None:
    """After the tests above, the shared model still holds zeros at version 0 and accepts a valid step."""
    np.testing.assert_array_equal(anna.pull(model, node=1, version=0), np.zeros(BLOCKS * BLOCK_ELEMENTS, np.float32))
    stream = open_push_stream(anna, model)
    ones = np.ones(BLOCKS * BLOCK_ELEMENTS, np.float32)
    for block in range(BLOCKS):
        stream.push(block, 0, block_of(ones, block))
        assert stream.receive().header.version == 1
    stream.cancel()


def test_internal_execute_rejects_invalid_command_and_wrong_cluster(anna: Client, channel: grpc.Channel) -> None:
    """Empty or malformed commands fail with INVALID_ARGUMENT. A request with another cluster's ID fails with
    FAILED_PRECONDITION.
    """
    stub: Any = services.InternalStub(channel)
    for command in (b"", b"\x01\x01" + bytes(200), b"\x10\x02"):
        request = pb.ExecuteRequest(cluster=anna.cluster_id, group=1, command=command)
        assert (
            expect_rpc_error(lambda request=request: stub.Execute(request, timeout=30)).code() is Code.INVALID_ARGUMENT
        )
    stranger = pb.ExecuteRequest(cluster=b"c" * 16, group=1, command=b"\x10\x01")
    assert expect_rpc_error(lambda: stub.Execute(stranger, timeout=30)).code() is Code.FAILED_PRECONDITION
