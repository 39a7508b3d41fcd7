"""Lets a server add its services after its gRPC server has started.

A server with a long log already responds while it reads that log, and builds its services afterwards. gRPC supports
adding handlers only before the start, so it gets this one handler.
"""

from __future__ import annotations

from typing import Any

import grpc


class ServiceTable(grpc.GenericRpcHandler):
    """Passes each call to the service that has its method."""

    def __init__(self) -> None:
        self._services: list[grpc.GenericRpcHandler] = []

    def add(self, *services: grpc.GenericRpcHandler) -> None:
        self._services.extend(services)

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        for service in self._services:
            if (method := service.service(handler_call_details)) is not None:
                return method
        return None
