"""Serves gRPC's standard health check, `grpc.health.v1`. It reports the node's readiness, and nothing about models."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import grpc

from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.v1.standard.health_pb2 import HealthCheckRequest, HealthCheckResponse
from paramserver.wire.methods import STUBS

SERVICE = "grpc.health.v1.Health"
CHECKED = frozenset({"", *(f"paramserver.v1.{service}" for service in STUBS)})
"""The names that a caller may ask about. The empty name stands for the server."""
REUSE_S = 1.0
"""How long callers share the result of a readiness check, which queries other nodes."""


class HealthService:
    """Reports SERVING while the node is ready. `problems` returns the reasons why it is not."""

    def __init__(self, problems: Callable[[], Awaitable[Sequence[str]]]) -> None:
        self._problems = problems
        self._checking = asyncio.Lock()
        self._ready = False
        self._valid_until_s = float("-inf")

    def handlers(self, calls: MethodHandlers) -> grpc.GenericRpcHandler:
        methods = {
            "Check": calls.unary(HealthCheckRequest, self.check),
            "Watch": calls.server_stream(HealthCheckRequest, self.watch),
        }
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def check(self, request: HealthCheckRequest, _context: Context = None) -> HealthCheckResponse:
        if request.service not in CHECKED:
            raise Refusal(Reason.NOT_FOUND, f"this server has no service {request.service!r}", field="service")
        now_s = asyncio.get_running_loop().time
        async with self._checking:
            if now_s() >= self._valid_until_s:
                self._ready = not await self._problems()
                self._valid_until_s = now_s() + REUSE_S
        return HealthCheckResponse(
            status=HealthCheckResponse.SERVING if self._ready else HealthCheckResponse.NOT_SERVING
        )

    async def watch(self, request: HealthCheckRequest, context: Context) -> None:
        """Send the status, and then each change. The standard keeps the call open even for an unknown service."""
        sent, unknown = None, HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
        while True:
            response = await self.check(request) if request.service in CHECKED else unknown
            if response != sent:
                await context.write(response.SerializeToString())
                sent = response
            await asyncio.sleep(REUSE_S)
