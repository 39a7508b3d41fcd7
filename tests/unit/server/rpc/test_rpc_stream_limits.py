"""The data service's limits and timeouts for streams and slow readers, tested with mock calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any

import grpc
import grpc.aio
import numpy as np
import pytest

from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal
from paramserver.numerics.codecs import Codec
from paramserver.server.calls import handlers as calls_module
from paramserver.server.calls.handlers import MethodHandlers
from paramserver.server.calls.limits import Limits
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.load import Load
from paramserver.server.peers.groups import Groups
from paramserver.server.rpc import data as data_module
from paramserver.server.rpc.data import PULL_BLOCK_BYTES, PULL_REQUEST_BYTES, DataService
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, BlockStatus, Hello
from paramserver.wire.runs import BlockReply, Reply, Run
from tests.push_frames import PushFrame, encode_push
from tests.unit import skipping

CLUSTER = b"c" * 16
BLOCK = 4096


def weights() -> memoryview:
    return np.zeros(BLOCK // 4, np.float32).data.cast("B")


def applied(payload: memoryview) -> Reply:
    return Reply(status=BlockStatus.APPLIED, version=1, blocks=[BlockReply(payload=payload)])


class Call:
    """A mock call whose client sends a hello frame, and reads responses while `reads` is set."""

    def __init__(self, *, hello: bool = True, reads: bool = True) -> None:
        self.hello = hello
        self.frames: list[PushFrame] = []
        """Sent after the hello."""
        self.reads = asyncio.Event()
        if reads:
            self.reads.set()
        self.written = 0
        self.opened = asyncio.Event()
        self.refusal: Refusal | None = None

    async def read(self) -> bytes:
        if self.hello:
            self.hello = False
            return encode_push(PushFrame(hello=hello()))
        if self.frames:
            return encode_push(self.frames.pop(0))
        await asyncio.Event().wait()
        raise AssertionError

    async def write(self, _: bytes) -> None:
        await self.reads.wait()
        self.written += 1
        self.opened.set()

    async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> None:
        self.refusal = Refusal.from_detail(code.name, details, dict(metadata)[ERROR_METADATA_KEY])
        raise grpc.aio.AbortError(details)

    def time_remaining(self) -> float:
        return 10.0


def hello() -> Hello:
    return Hello(cluster=CLUSTER, group=1, model=1, generation=1, placement_epoch=1, view=1, lease_epoch=1)


class Stream:
    """A mock stream that immediately replies to each frame with weights."""

    def __init__(self, sink: Any) -> None:
        self.closed = False
        self._sink = sink

    def offer(self, run: Run, admitted: Callable[[], None]) -> None:
        admitted()
        self._sink.reply(applied(weights()))

    def close(self) -> None:
        self.closed = True


class Leader:
    """A mock leader that accepts push streams and initialization streams."""

    def __init__(self) -> None:
        self.sinks: list[Any] = []
        self.streams: list[Stream] = []

    def open_stream(self, _: Hello, sink: Any) -> Stream:
        self.sinks.append(sink)
        self.streams.append(Stream(sink))
        sink.reply(Reply(status=BlockStatus.STREAM_OPEN))
        return self.streams[-1]

    open_initialization = open_stream

    def shard(self, _model: int) -> None:
        return None


class Puller:
    """A mock pull service that returns one block per pull."""

    pulls = 0

    async def frames(self, _: Any, __: float | None) -> AsyncGenerator[BlockFrame]:
        yield BlockFrame(block=0, step=0, version=1, status=BlockStatus.VALUE, payload=weights())


class World:
    def __init__(self, **limits: int) -> None:
        self.leader = Leader()
        self.counters, self.load = Counters(), Load()
        self.calls = MethodHandlers(self.counters)
        groups = Groups(node=1, addresses={1: "a:1"}, layout={})
        leaders: Any = {1: self.leader}
        puller: Any = Puller()
        self.service = DataService(
            leaders=leaders, groups=groups, puller=puller, cluster=CLUSTER, limits=Limits(**limits), load=self.load
        )
        self.tasks: list[asyncio.Task[None]] = []

    def push(self, call: Call, method: str = "PushPull") -> asyncio.Task[None]:
        handler = self.service._push_pull if method == "PushPull" else self.service._initialize
        return self._start(self.calls.stream(handler).stream_stream(None, call))

    def pull(self, call: Call) -> asyncio.Task[None]:
        request = pb.PullRequest(cluster=CLUSTER, group=1, model=1, generation=1, placement_epoch=1, version=1)
        method = self.calls.server_stream(pb.PullRequest, self.service._pull)
        return self._start(method.unary_stream(request.SerializeToString(), call))

    def _start(self, work: Any) -> asyncio.Task[None]:
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]


async def await_error(task: asyncio.Task[None], call: Call) -> Refusal:
    with pytest.raises(grpc.aio.AbortError):
        await task
    assert call.refusal is not None
    return call.refusal


async def run_pending_tasks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


def run(scenario: Callable[[World], Coroutine[Any, Any, None]], **limits: int) -> None:
    async def main() -> None:
        world = World(**limits)
        try:
            await scenario(world)
        finally:
            for task in world.tasks:
                task.cancel()
            await asyncio.gather(*world.tasks, return_exceptions=True)

    skipping.run(main())


@pytest.mark.parametrize(
    ("method", "expected_text"),
    [("PushPull", "1 push streams are open"), ("Initialize", "1 initialization streams are open")],
)
def test_stream_above_the_limit_is_rejected_until_another_ends(method: str, expected_text: str) -> None:
    """With a limit of one stream, the second gets a retry delay. A third opens after the first is cancelled."""

    async def scenario(world: World) -> None:
        first, second, third = Call(), Call(), Call()
        begun = world.push(first, method)
        await first.opened.wait()
        refusal = await await_error(world.push(second, method), second)
        assert expected_text in refusal.message
        assert (refusal.reason, refusal.code) == (Reason.BUSY, "RESOURCE_EXHAUSTED")
        assert refusal.retry_after_ms == 70
        begun.cancel()
        await asyncio.gather(begun, return_exceptions=True)
        world.push(third, method)
        await third.opened.wait()
        assert world.leader.streams[0].closed

    run(scenario, streams_max=1, initial_streams_max=1, retry_after_ms=70)


def test_stream_without_a_hello_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client opens a push stream and sends nothing. The stream fails with DEADLINE_EXCEEDED and names the missing
    hello.
    """
    monkeypatch.setattr(data_module, "HELLO_TIMEOUT_MS", 10)

    async def scenario(world: World) -> None:
        call = Call(hello=False)
        refusal = await await_error(world.push(call), call)
        assert refusal.code == "DEADLINE_EXCEEDED"
        assert "no hello within 10 ms" in refusal.message

    run(scenario)


def test_unread_push_stream_times_out_and_frees_its_replies() -> None:
    """A worker reads no replies. Its stream ends with a hint about `--reader-timeout-ms`, and the gauges return to
    zero.
    """

    async def scenario(world: World) -> None:
        call = Call(reads=False)
        task = world.push(call)
        await run_pending_tasks()
        world.leader.sinks[0].reply(applied(weights()))
        assert world.service.gauges()["replies_bytes"] == BLOCK
        refusal = await await_error(task, call)
        assert (refusal.reason, refusal.hint) == (
            Reason.BUSY,
            "read responses as they arrive, or raise --reader-timeout-ms",
        )
        assert refusal.retry_after_ms > 0
        assert world.leader.streams[0].closed
        gauges = world.service.gauges()
        assert (gauges["replies_bytes"], gauges["push_streams"]) == (0, 0)

    run(scenario, reader_timeout_ms=20)


def test_replies_are_freed_when_the_worker_disconnects() -> None:
    """A worker disconnects with one block of weights unread. The gauge of queued reply bytes returns to zero."""

    async def scenario(world: World) -> None:
        task = world.push(Call(reads=False))
        await run_pending_tasks()
        world.leader.sinks[0].reply(applied(weights()))
        assert world.service.gauges()["replies_bytes"] == BLOCK
        task.cancel()  # gRPC cancels the handler on a disconnect.
        await asyncio.gather(task, return_exceptions=True)
        assert world.service.gauges()["replies_bytes"] == 0

    run(scenario)


def test_unread_pull_holds_the_budget_until_it_times_out() -> None:
    """One pull stalls, a second waits, and a third is rejected with a retry delay. The second completes when the
    first times out.
    """

    async def scenario(world: World) -> None:
        slow, next_one, third = (Call(reads=False) for _ in range(3))
        first, second = world.pull(slow), world.pull(next_one)
        await run_pending_tasks()
        assert world.service.gauges()["pulls_bytes"] == BLOCK, "only the first pull may be writing"
        refusal = await await_error(world.pull(third), third)
        assert (refusal.reason, refusal.code) == (Reason.BUSY, "RESOURCE_EXHAUSTED")
        assert refusal.retry_after_ms > 0
        next_one.reads.set()
        timed_out = await await_error(first, slow)
        assert timed_out.hint == "read responses as they arrive, or raise --reader-timeout-ms"
        await second
        assert next_one.written == 1
        assert world.service.gauges()["pulls_bytes"] == 0

    run(scenario, pulls_bytes_max=BLOCK, reader_timeout_ms=10_000, reader_patience_ms=500)


def test_pushed_returned_and_pulled_bytes_are_counted() -> None:
    """Three bf16 pushes, their fp32 replies and one pull are each counted at their payload size."""

    async def scenario(world: World) -> None:
        call = Call()
        call.frames = [PushFrame(block=block, codec=Codec.BF16, payload=bytes(BLOCK // 2)) for block in range(3)]
        world.push(call)
        await run_pending_tasks()
        await world.pull(Call())
        load = world.load.of(1)
        assert (load.pushes, load.pushed_bytes, load.returned_bytes) == (3, 3 * BLOCK // 2, 3 * BLOCK)
        assert (load.pulls, load.pulled_bytes) == (1, BLOCK)

    run(scenario)


def test_oversized_pull_request_is_rejected_before_parsing() -> None:
    """Invalid bytes above the size limit fail as too many blocks. At the limit, they reach the parser and fail
    there.
    """

    async def scenario(world: World) -> None:
        method = world.calls.server_stream(
            pb.PullRequest, world.service._pull, bounded=world.service._check_pull_bytes
        ).unary_stream
        limit, call = PULL_REQUEST_BYTES + PULL_BLOCK_BYTES * 3, Call()
        with pytest.raises(grpc.aio.AbortError):
            await method(b"\xff" * (limit + 1), call)
        assert call.refusal is not None
        assert (call.refusal.field, call.refusal.expected) == ("blocks", "at most 3")
        with pytest.raises(grpc.aio.AbortError):
            await method(b"\xff" * limit, call)
        assert call.refusal.field == "request", "the size is allowed, but parsing fails"

    run(scenario, pull_blocks_max=3)


def test_unary_call_is_limited_by_the_server_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler never returns. The call fails with DEADLINE_EXCEEDED."""
    monkeypatch.setattr(calls_module, "SERVER_DEADLINE_MS", 10)

    async def scenario(world: World) -> None:
        async def never(*_: Any) -> Any:
            await asyncio.Event().wait()

        call = Call()
        with pytest.raises(grpc.aio.AbortError):
            await world.calls.unary(pb.DescribeModelRequest, never).unary_unary(b"", call)
        assert call.refusal is not None
        assert call.refusal.code == "DEADLINE_EXCEEDED"

    run(scenario)
