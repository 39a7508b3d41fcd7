"""Tests that permanent errors fail a call immediately and that transient errors are retryable."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.common.errors import Refusal
from paramserver.numerics.optimizers import sgd
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.transport.network import Method
from paramserver.worker.transport.refusals import to_error, transient
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import client_of, gradients, model_of

PERMANENT = {
    "INVALID_ARGUMENT": errors.InvalidArgument,
    "OUT_OF_RANGE": errors.InvalidArgument,
    "NOT_FOUND": errors.NotFound,
    "FAILED_PRECONDITION": errors.FailedPrecondition,
    "PERMISSION_DENIED": errors.FailedPrecondition,
    "UNAUTHENTICATED": errors.FailedPrecondition,
    "UNIMPLEMENTED": errors.ProtocolError,
    "DATA_LOSS": errors.ProtocolError,
    "ALREADY_EXISTS": errors.ProtocolError,
}
"""The exception for each permanent gRPC status that carries no paramserver error details."""
TOO_LONG = "CLIENT: Sent message larger than max (9495069 vs. 8388608)"


class RejectingNetwork(FakeNetwork):
    """Fails the calls in `statuses` with a plain gRPC status."""

    def __init__(self, cluster: FakeCluster, statuses: dict[str, tuple[str, str]]) -> None:
        super().__init__(cluster)
        self._statuses = statuses

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        if method in self._statuses:
            raise Refusal.from_detail(*self._statuses[method], None)
        return await super().call(address, method, request, timeout_s)

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[Any]:
        if "pull" in self._statuses:
            raise Refusal.from_detail(*self._statuses["pull"], None)
        async for frame in super().pull(address, request, timeout_s):
            yield frame


@pytest.mark.parametrize("code", PERMANENT)
def test_permanent_grpc_status_maps_to_its_exception(code: str) -> None:
    rejection = Refusal.from_detail(code, "no", None)
    assert not transient(rejection)
    assert type(to_error(rejection)) is PERMANENT[code]


@pytest.mark.parametrize(
    "code",
    ["UNAVAILABLE", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "ABORTED", "RESOURCE_EXHAUSTED"],
)
def test_transient_grpc_status_is_retryable(code: str) -> None:
    assert transient(Refusal.from_detail(code, "Socket closed", None))


def test_oversized_message_error_is_not_retryable() -> None:
    rejection = Refusal.from_detail("RESOURCE_EXHAUSTED", TOO_LONG, None)
    assert not transient(rejection)
    error = to_error(rejection)
    assert isinstance(error, errors.ResourceExhausted)
    assert not error.retryable


@pytest.mark.parametrize(
    ("method", "call"),
    [
        (Method.CREATE_MODEL, model_of),
        (Method.CLAIM_INITIALIZATION, model_of),
        (Method.OPEN_MODEL, model_of),
        (Method.CLAIM_RANK, model_of),
        (Method.LIST_MODELS, lambda client: client.models()),
        (Method.DESCRIBE_MODEL, lambda client: client.describe("demo")),
        (Method.DELETE_MODEL, lambda client: (model_of(client, rank=None), client.delete("demo"))),
        ("pull", lambda client: model_of(client).pull()),
    ],
)
@pytest.mark.parametrize("status", [("UNIMPLEMENTED", "Method not found!"), ("RESOURCE_EXHAUSTED", TOO_LONG)])
def test_permanent_error_fails_each_call_immediately(
    method: str, call: Callable[[Client], Any], status: tuple[str, str]
) -> None:
    """One RPC returns a permanent status. The call raises it instead of retrying for its one-hour timeout."""
    cluster = FakeCluster()
    network: Any = partial(RejectingNetwork, cluster, {method: status})
    with connect(list(cluster.addresses.values()), network=network, timeout=3600.0) as client:
        with pytest.raises(errors.ParameterServerError, match=status[1].split("(")[0]):
            call(client)


def test_connect_to_another_grpc_service_fails_immediately() -> None:
    cluster = FakeCluster()
    network: Any = partial(RejectingNetwork, cluster, {Method.DESCRIBE_CLUSTER: ("UNIMPLEMENTED", "Method not found!")})
    with pytest.raises(errors.Unavailable, match=r"Method not found!.*addresses of paramserver"):
        connect(list(cluster.addresses.values()), network=network, timeout=3600.0)


def test_connect_to_unsupported_servers_names_the_upgrade() -> None:
    class OldRelease(FakeNetwork):
        async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
            description = await super().call(address, method, request, timeout_s)
            description.ClearField("token_digest")
            return description

    cluster = FakeCluster()
    network: Any = partial(OldRelease, cluster)
    with pytest.raises(errors.Unavailable, match=r"a release before 0\.12\.0.*upgrade the servers"):
        connect(list(cluster.addresses.values()), network=network, timeout=3600.0)


def test_oversized_spec_is_rejected_before_sending() -> None:
    """A spec has 9,000 long tensor names. It raises ResourceExhausted without a request, and the client remains
    usable.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        names = [f"{number:06d}" + "n" * 194 for number in range(9000)]
        with pytest.raises(errors.ResourceExhausted, match=r"in 9000 tensors.*shorter names") as raised:
            client.model("long", dict.fromkeys(names, (1,)), optimizer=sgd(0.1))
        assert not raised.value.retryable
        assert Method.CREATE_MODEL not in {method for _, method in cluster.calls}
        assert np.isfinite(model_of(client).push_pull(gradients(0)).result()["a"]).all(), "the client must still work"
