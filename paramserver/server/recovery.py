"""Measures the progress of a server's recovery, and reports it to callers until the server's services exist."""

from __future__ import annotations

from typing import Any

import grpc
import grpc.aio

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls.handlers import abort
from paramserver.wire.awaited import RECOVERED_BYTES


class RecoveryMeter(grpc.aio.ServerInterceptor):
    """Counts the bytes that opening the log reads, and rejects every call with that count while `starting` is set.

    Afterwards, the node's status adds the bytes that its replicas load and receive (`RecoveredBytes`).
    """

    def __init__(self, node: int) -> None:
        self._node = node
        self.starting = True
        self.read_bytes = 0

    def count_read(self, size: int) -> None:
        self.read_bytes += size

    async def intercept_service(self, continuation: Any, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if self.starting:
            return grpc.stream_stream_rpc_method_handler(self._reject)
        return await continuation(handler_call_details)

    async def _reject(self, _requests: Any, context: Any) -> None:
        message = f"node {self._node} is starting: it has read {self.read_bytes / 1e6:,.0f} MB of its log"
        refusal = Refusal(
            Reason.NOT_READY, message, condition=Condition.STARTING, field=RECOVERED_BYTES, version=self.read_bytes
        )
        await abort(context, refusal)
