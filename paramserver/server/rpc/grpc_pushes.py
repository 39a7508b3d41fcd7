"""Serves a push stream on its gRPC call, for a client without a data connection (lane).

The reading loop passes each run to the leader, and waits until the leader has room for it. A rank that is ahead of the
others therefore gets back-pressure instead of an error (S5 one-block-order). The writing loop sends replies as they
become available.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable

import grpc.aio

from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls.handlers import Context
from paramserver.server.lanes.outbox import StreamOutbox
from paramserver.server.observe.load import StreamLoad
from paramserver.server.shard.leader.streams import Stream
from paramserver.wire.runs import Reply, decode_run, encode_reply, payload_of

log = logging.getLogger(__name__)


async def serve_on_call(
    context: Context,
    stream: Stream,
    outbox: StreamOutbox,
    load: StreamLoad,
    timeout_ms: int,
    stalled: Callable[[], Refusal],
) -> None:
    """Run until the client or the leader ends the stream. If the leader ends it, `outbox.refusal` is set.

    Raises the error that `stalled` returns if the client reads no reply for `timeout_ms`.
    """
    replies: deque[Reply] = deque()
    may_write, may_read = asyncio.Event(), asyncio.Event()

    def send(reply: Reply) -> None:
        replies.append(reply)
        may_write.set()

    def changed() -> None:
        may_write.set()
        may_read.set()

    outbox.connect(send, changed, load)
    reader = asyncio.create_task(_read(context, stream, outbox, may_read), name="push stream")
    try:
        while not outbox.is_over:
            if not replies:
                may_write.clear()
                await may_write.wait()
                continue
            async with asyncio.timeout(timeout_ms / 1000):
                await context.write(encode_reply(replies.popleft()))
            outbox.written()
    except TimeoutError:
        raise stalled() from None
    finally:
        reader.cancel()


async def _read(context: Context, stream: Stream, outbox: StreamOutbox, may_read: asyncio.Event) -> None:
    admitted = asyncio.Event()
    try:
        while (data := await context.read()) is not grpc.aio.EOF:
            run = decode_run(data)
            del data
            admitted.clear()
            outbox.expect(run, sum(map(len, map(payload_of, run.blocks))))
            stream.offer(run, admitted.set)
            del run
            await admitted.wait()
            while not outbox.has_room:
                may_read.clear()
                await may_read.wait()
        outbox.finish()
    except Refusal as refusal:
        outbox.end(refusal)
    except Exception:
        # End the stream after any error, or the writing loop would wait forever.
        log.exception("reading a push stream failed")
        outbox.end(Refusal(Reason.INTERNAL, "this is a bug in the server; see its log"))
