"""The standard health check follows the node's readiness."""

import asyncio
from types import SimpleNamespace

from paramserver.server.rpc import health
from paramserver.v1.standard.health_pb2 import HealthCheckRequest, HealthCheckResponse


def test_concurrent_callers_share_one_readiness_check(monkeypatch):
    monkeypatch.setattr(health, "REUSE_S", 3600)
    checks = []

    async def problems():
        checks.append(await asyncio.sleep(0))
        return ["group 1 has no active leader"]

    async def scenario():
        service = health.HealthService(problems)
        return await asyncio.gather(*(service.check(HealthCheckRequest()) for _ in range(50)))

    assert {one.status for one in asyncio.run(scenario())} == {HealthCheckResponse.NOT_SERVING}
    assert len(checks) == 1


def test_a_watch_gets_the_status_and_then_only_changes(monkeypatch):
    monkeypatch.setattr(health, "REUSE_S", 0)
    results = iter([[], [], ["is stopping"], ["is stopping"]])

    async def problems():
        return next(results, [])

    async def scenario():
        written = asyncio.Queue()
        watch = health.HealthService(problems).watch(HealthCheckRequest(), SimpleNamespace(write=written.put))
        task = asyncio.create_task(watch)
        statuses = [HealthCheckResponse.FromString(await written.get()).status for _ in range(3)]
        task.cancel()
        return list(map(HealthCheckResponse.ServingStatus.Name, statuses))

    assert asyncio.run(scenario()) == ["SERVING", "NOT_SERVING", "SERVING"]
