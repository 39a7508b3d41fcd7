"""What can never succeed ends a call at once; what may pass is tried again until the deadline."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver.common.errors import Refusal
from paramserver.numerics.optimizers import sgd
from paramserver.worker import errors
from paramserver.worker.api.client import Client, connect
from paramserver.worker.transport.network import Method
from paramserver.worker.transport.refusals import to_error, transient
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import client_of, gradients, model_of

FINAL = {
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
"""Of a status without a word of ours."""
TOO_LONG = "CLIENT: Sent message larger than max (9495069 vs. 8388608)"


class Refusing(FakeNetwork):
    """Answers the calls in `statuses` with a status of gRPC's own."""

    def __init__(self, cluster: FakeCluster, statuses: dict[str, tuple[str, str]]) -> None:
        super().__init__(cluster)
        self._statuses = statuses

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        if method in self._statuses:
            raise Refusal.from_detail(*self._statuses[method], None)
        return await super().call(address, method, request, timeout_s)

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[Any, None]:
        if "pull" in self._statuses:
            raise Refusal.from_detail(*self._statuses["pull"], None)
        async for frame in super().pull(address, request, timeout_s):
            yield frame


@pytest.mark.parametrize("code", FINAL)
def test_a_status_that_stays_is_final(code: str) -> None:
    refusal = Refusal.from_detail(code, "no", None)
    assert not transient(refusal)
    assert type(to_error(refusal)) is FINAL[code]


@pytest.mark.parametrize(
    "code",
    ["UNAVAILABLE", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "ABORTED", "RESOURCE_EXHAUSTED"],
)
def test_a_status_that_may_pass_is_tried_again(code: str) -> None:
    assert transient(Refusal.from_detail(code, "Socket closed", None))


def test_a_message_that_is_too_long_stays_so() -> None:
    refusal = Refusal.from_detail("RESOURCE_EXHAUSTED", TOO_LONG, None)
    assert not transient(refusal)
    error = to_error(refusal)
    assert isinstance(error, errors.ResourceExhausted)
    assert not error.retryable


@pytest.mark.parametrize(
    ("refused", "call"),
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
def test_every_call_ends_at_once(refused: str, call: Callable[[Client], Any], status: tuple[str, str]) -> None:
    cluster = FakeCluster()
    network: Any = partial(Refusing, cluster, {refused: status})
    with connect(list(cluster.addresses.values()), network=network, timeout=3600.0) as client:
        with pytest.raises(errors.ParameterServerError, match=status[1].split("(")[0]):
            call(client)


def test_servers_of_another_kind_are_said_to_be_so_at_once() -> None:
    cluster = FakeCluster()
    network: Any = partial(Refusing, cluster, {Method.DESCRIBE_CLUSTER: ("UNIMPLEMENTED", "Method not found!")})
    with pytest.raises(errors.Unavailable, match=r"Method not found!.*addresses of paramserver"):
        connect(list(cluster.addresses.values()), network=network, timeout=3600.0)


def test_a_description_that_no_server_takes_is_refused_before_it_is_sent() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        names = [f"{number:06d}" + "n" * 194 for number in range(9000)]
        with pytest.raises(errors.ResourceExhausted, match=r"in 9000 tensors.*shorter names") as raised:
            client.model("long", dict.fromkeys(names, (1,)), optimizer=sgd(0.1))
        assert not raised.value.retryable
        assert Method.CREATE_MODEL not in {method for _, method in cluster.calls}
        assert np.isfinite(model_of(client).push_pull(gradients(0)).result()["a"]).all(), "the client works on"
