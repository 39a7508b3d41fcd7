"""Which version serves a request, which requests are computed, and what /readyz reports."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver import http
from paramserver.serving.predictors import arrays
from paramserver.serving.replica import LoadedVersions
from paramserver.serving.service import Service
from paramserver.worker.publish.subscriber import Weights
from tests.unit.serving.replicas_helpers import service_of, weights


def product(given: Weights) -> Any:
    held = arrays(given)
    return lambda inputs: held["w"] @ inputs


@pytest.fixture
def served() -> Iterator[tuple[Service, LoadedVersions]]:
    service, replicas = service_of(product, weights(1), staleness_s_max=60)
    yield service, replicas
    service._server.close()


def version_for(service: Service, body: bytes) -> int:
    response = service._answer(body, None)
    assert response.status == 200, response.body
    return int(json.loads(response.body)["version"])


@pytest.mark.parametrize("bad", [weights(2, name="_orig_mod.w"), weights(2, size=3)], ids=["name", "shape"])
def test_a_version_that_fails_does_not_replace_one_that_works(
    served: tuple[Service, LoadedVersions], bad: Weights, caplog: pytest.LogCaptureFixture
) -> None:
    """Version 2 fails on valid requests, so version 1 keeps serving and the problem is logged once. A working
    version 3 then takes over.
    """
    service, replicas = served
    replicas.take(bad)
    assert service._answer(b"[1]", None).status == 400
    assert not caplog.messages, "a bad request must not be blamed on the version"
    assert [version_for(service, b"[1, 2]") for _ in range(3)] == [1, 1, 1]
    (logged,) = caplog.messages
    assert "version 2 of 'w' cannot be used" in logged
    assert not replicas.current
    replicas.take(weights(3))
    assert (version_for(service, b"[1, 2]"), replicas.current) == (3, True)


def test_version_with_new_shapes_takes_over_after_its_first_success(served: tuple[Service, LoadedVersions]) -> None:
    service, replicas = served
    replicas.take(weights(2, size=3))
    assert [version_for(service, body) for body in (b"[1, 2]", b"[1, 2, 3]")] == [1, 2]
    assert (service._answer(b"[1, 2]", None).status, replicas.current) == (400, True)


def test_missing_tensor_is_a_server_error(caplog: pytest.LogCaptureFixture) -> None:
    service, _ = service_of(product, weights(1, name="module.w"))
    service._server.close()
    assert service._answer(b"[1, 2]", None).status == 500
    assert "no tensor 'w'; they have 'module.w'" in caplog.text


@pytest.mark.parametrize(
    ("staleness_s", "problem", "status"), [(1, "revoked", 200), (30, "revoked", 503), (30, "", 200), (61, "", 503)]
)
def test_readiness_fails_after_prolonged_rejection_or_staleness(
    served: tuple[Service, LoadedVersions], staleness_s: float, problem: str, status: int
) -> None:
    service, _ = served
    service._follower = SimpleNamespace(outage="", staleness_s=staleness_s, problem=problem)  # type: ignore[assignment]
    assert asyncio.run(service._ready()).status == status


def test_a_queued_request_is_dropped_if_its_client_has_left() -> None:
    """Two of three clients half-close. The running request still gets 200, but the queued one gets 499 and is never
    computed.
    """
    computed: list[int] = []
    release = threading.Event()

    def slow(inputs: int) -> int:
        computed.append(inputs)
        release.wait(60)
        return inputs

    async def work() -> list[bytes]:
        service, _ = service_of(lambda _: slow, weights(1))
        left = []

        async def watched(body: bytes) -> http.Answer:
            left.append(http.client_left.get())
            return await service._predict(body)

        service._server._takers = {"/predict": watched}
        await service._server.start()
        connections = []
        for number, leaves in enumerate((True, True, False)):
            reader, writer = await asyncio.open_connection("127.0.0.1", service._server._sockets[0].port)
            connections.append((reader, writer))
            writer.write(b"POST /predict HTTP/1.1\r\nConnection: close\r\nContent-Length: 1\r\n\r\n%d" % number)
            if leaves:
                writer.write_eof()
            while len(left) <= number or left[number]() != leaves:  # noqa: ASYNC110 - the server has no such event
                await asyncio.sleep(0.001)
        release.set()
        statuses = [(await reader.read()).split()[1] for reader, _ in connections]
        for _, writer in connections:
            writer.close()
        service._server.close()
        return statuses

    assert asyncio.run(asyncio.wait_for(work(), 60)) == [b"200", b"499", b"200"]
    assert computed == [0, 2]
