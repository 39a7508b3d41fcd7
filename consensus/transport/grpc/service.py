"""The gRPC service that receives introductions, the handshakes in which nodes exchange identities.

The service checks a request's length before parsing it. Every request gets a response or an error status, and rejected
requests are counted.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.consensus.v1 import consensus_pb2 as pb

SERVICE = "consensus.v1.Peer"
INTRODUCE_BYTES_MAX = 16 << 10
"""Maximum length of an introduction."""


class PeerService:
    """The `Peer` service. Register the result of `handlers()` on a gRPC server."""

    def __init__(self, *, introductions: Introductions, dropped: Counter[str]) -> None:
        self._introductions = introductions
        self._dropped = dropped

    def handlers(self) -> grpc.GenericRpcHandler:
        return grpc.method_handlers_generic_handler(
            SERVICE,
            {
                "Introduce": grpc.unary_unary_rpc_method_handler(self._introduce),
            },
        )

    async def _introduce(self, data: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
        try:
            if len(data) > INTRODUCE_BYTES_MAX:
                raise BadFrame(f"IntroduceRequest: {len(data)} bytes, expected at most {INTRODUCE_BYTES_MAX}")
            request = pb.IntroduceRequest.FromString(data)
        except (DecodeError, ValueError, BadFrame) as error:
            self._dropped["bad_introduction"] += 1
            text = str(error) if isinstance(error, BadFrame) else "these bytes are not an IntroduceRequest"
            try:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
            except grpc.aio.InternalError:
                # The caller has disconnected, and gRPC would log the internal error as a bug in this handler.
                raise asyncio.CancelledError from None
        response = await self._introductions.handle_request(request)
        if not response.accepted:
            self._dropped["introduction_refused"] += 1
        answer: bytes = response.SerializeToString()
        return answer
