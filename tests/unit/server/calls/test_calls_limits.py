"""A node's limits on response memory, calls and connections, and the release of those resources."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls import handlers as calls_module
from paramserver.server.calls.admission import Admission, BeyondShare, OverloadPolicy
from paramserver.server.calls.connections import connection_of, connections, sever
from paramserver.server.calls.handlers import MethodHandlers
from paramserver.server.calls.limits import Limits
from paramserver.server.calls.read_budget import NoRoom, RetainedBuffers, WritingRoom
from paramserver.server.catalogue.state import TokenRole
from paramserver.server.idle_connections import IdleConnections
from paramserver.server.lanes.listener import first_of_most
from paramserver.server.lanes.outbox import REPLIES_MAX, StreamOutbox
from paramserver.server.observe.counters import Counters
from paramserver.server.observe.load import StreamLoad
from paramserver.server.security.tokens import CALLER, Caller
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import BlockReply, Reply
from tests.unit import skipping

BLOCK = 4096


def weights(fill: int = 0) -> memoryview:
    return np.full(BLOCK // 4, fill, np.float32).data.cast("B")


def applied(block: int, payload: memoryview | bytes) -> Reply:
    return Reply(status=BlockStatus.APPLIED, block=block, version=1, blocks=[BlockReply(crc=7, payload=payload)])


def connected(held: RetainedBuffers, sent: list[Reply], **limits: int) -> StreamOutbox:
    outbox = StreamOutbox(held, Limits(**limits))
    outbox.connect(sent.append, lambda: None, StreamLoad())
    return outbox


def test_limits_are_checked() -> None:
    assert Limits().validate() == []
    assert [problem.field for problem in Limits(calls_max=0, reader_timeout_ms=-1).validate()] == [
        "calls_max",
        "reader_timeout_ms",
    ]


# --- replies


def test_buffer_shared_by_several_replies_is_counted_once() -> None:
    """Five streams queue the same weights. The buffer counts as one block and is released when all have written it."""
    held = RetainedBuffers(2 * BLOCK)
    shared, own = weights(1), weights(2)
    outboxes = [connected(held, []) for _ in range(5)]
    for outbox in outboxes:
        outbox.reply(applied(0, shared))
    assert held.bytes == BLOCK
    outboxes[0].reply(applied(1, own))
    assert held.bytes == held.bytes_most == 2 * BLOCK
    for outbox in outboxes:
        outbox.written()
    assert held.bytes == BLOCK
    outboxes[0].close()
    assert held.bytes == 0


def test_slow_reader_gets_replies_without_weights_above_its_limit() -> None:
    """With a limit of three blocks, the other seven replies are plain acknowledgments. The worker can pull those
    weights later.
    """
    held = RetainedBuffers(100 * BLOCK)
    outbox = connected(held, sent := [], stream_replies_bytes_max=3 * BLOCK)
    for block in range(10):
        outbox.reply(applied(block, weights(block)))
    assert held.bytes == 3 * BLOCK
    assert outbox.bare == 7
    seen = [(reply.block, len(reply.blocks[0].payload), reply.blocks[0].crc) for reply in sent]
    for _ in sent:
        outbox.written()
    assert seen == [(block, BLOCK, 7) if block < 3 else (block, 0, 0) for block in range(10)]
    assert held.bytes == 0


def test_first_queued_reply_keeps_its_weights_when_budget_is_full() -> None:
    """A slow reader uses the node's entire budget. Another stream's first reply still has weights, but its second
    does not.
    """
    held = RetainedBuffers(2 * BLOCK)
    slow, quick = connected(held, []), connected(held, sent := [])
    for block in range(4):
        slow.reply(applied(block, weights(block)))
    quick.reply(applied(9, weights(9)))
    assert len(sent[0].blocks[0].payload) == BLOCK, "the first reply in a queue is about to be written"
    quick.reply(applied(10, weights(10)))
    assert len(sent[1].blocks[0].payload) == 0
    assert held.bytes == 2 * BLOCK


def test_frames_are_not_read_while_many_replies_wait() -> None:
    """The outbox reports no room once REPLIES_MAX replies are queued. Writing one reply makes room again."""
    outbox = connected(RetainedBuffers(BLOCK), [])
    for block in range(REPLIES_MAX):
        assert outbox.has_room
        outbox.reply(applied(block, b""))
    assert not outbox.has_room
    outbox.written()
    assert outbox.has_room


# --- the memory budget for pull responses


def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        await scenario()

    skipping.run(main())


class Pull:
    """A mock pull that writes one block. Its client reads the block when `read` is set."""

    def __init__(self, room: WritingRoom, size: int = BLOCK) -> None:
        self.read = asyncio.Event()
        self.writes = False
        self.ended = ""
        self.task = asyncio.create_task(self._run(room, size))

    async def _run(self, room: WritingRoom, size: int) -> None:
        try:
            async with room.room(size), room.write():
                self.writes = True
                await self.read.wait()
                self.ended = "read"
        except TimeoutError:
            self.ended = "too slow"
        except NoRoom:
            self.ended = "no room"


async def run_pending_tasks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_pulls_wait_for_the_budget_in_arrival_order() -> None:
    """Four pulls share a budget of two blocks. The third starts when one finishes, and the entire budget is free at
    the end.
    """

    async def scenario() -> None:
        room = WritingRoom(2 * BLOCK, timeout_ms=5000, patience_ms=5000)
        pulls = [Pull(room) for _ in range(4)]
        await run_pending_tasks()
        assert [pull.writes for pull in pulls] == [True, True, False, False]
        assert (room.bytes, room.waiting) == (2 * BLOCK, 2 * BLOCK)
        pulls[1].read.set()
        await run_pending_tasks()
        assert [pull.writes for pull in pulls] == [True, True, True, False]
        pulls[3].task.cancel()
        for pull in pulls:
            pull.read.set()
        await asyncio.gather(*(pull.task for pull in pulls), return_exceptions=True)
        assert (room.bytes, room.waiting) == (0, 0)
        assert room.bytes_most == 2 * BLOCK

    run(scenario)


def test_budget_of_a_cancelled_pull_goes_to_the_next() -> None:
    """A pull is cancelled after it is granted the budget but before it runs. The next pull proceeds."""

    async def scenario() -> None:
        room = WritingRoom(2 * BLOCK, timeout_ms=5000, patience_ms=5000)
        async with room.room(2 * BLOCK):
            ended = Pull(room, 2 * BLOCK)
            await run_pending_tasks()
        assert (room.bytes, ended.writes) == (2 * BLOCK, False), "the pull has the budget but has not run yet"
        ended.task.cancel()
        last = Pull(room, 2 * BLOCK)
        await run_pending_tasks()
        assert last.writes
        last.read.set()
        await last.task
        assert (room.bytes, room.waiting) == (0, 0)

    run(scenario)


def test_a_small_block_does_not_overtake_a_large_one_that_waits() -> None:
    """A small pull would fit in the remaining budget, but it waits behind an earlier large pull."""

    async def scenario() -> None:
        room = WritingRoom(3 * BLOCK, timeout_ms=5000, patience_ms=5000)
        first, large, small = Pull(room, 2 * BLOCK), Pull(room, 2 * BLOCK), Pull(room, BLOCK)
        await run_pending_tasks()
        assert (first.writes, large.writes, small.writes) == (True, False, False)
        first.read.set()
        await run_pending_tasks()
        assert large.writes
        assert small.writes
        for pull in (large, small):
            pull.read.set()
            await pull.task
        assert room.bytes == 0

    run(scenario)


def test_pull_is_rejected_when_the_wait_queue_is_full() -> None:
    """With a budget of one block, one pull writes, one waits and the third is rejected."""

    async def scenario() -> None:
        room = WritingRoom(BLOCK, timeout_ms=5000, patience_ms=5000)
        pulls = [Pull(room) for _ in range(3)]
        await run_pending_tasks()
        assert [pull.ended for pull in pulls] == ["", "", "no room"]
        for pull in pulls:
            pull.read.set()
        await asyncio.gather(*(pull.task for pull in pulls))
        assert (room.bytes, room.waiting) == (0, 0)

    run(scenario)


def test_block_larger_than_the_budget_is_still_written() -> None:
    """The write budget is a single byte. A pull still writes its block and completes."""

    async def scenario() -> None:
        pull = Pull(WritingRoom(1, timeout_ms=5000, patience_ms=5000))
        await run_pending_tasks()
        assert pull.writes
        pull.read.set()
        await pull.task

    run(scenario)


def test_stalled_reader_times_out_when_another_pull_waits() -> None:
    """A stalled pull holds the entire budget. It times out after `patience_ms`, and the waiting pull completes."""

    async def scenario() -> None:
        room = WritingRoom(BLOCK, timeout_ms=60_000, patience_ms=20)
        simulated_time = asyncio.get_running_loop().time
        started_s = simulated_time()
        stalled = Pull(room)
        await run_pending_tasks()
        waiting = Pull(room)
        await stalled.task
        assert stalled.ended == "too slow"
        assert simulated_time() - started_s == pytest.approx(0.020)
        waiting.read.set()
        await waiting.task
        assert waiting.ended == "read"

    run(scenario)


def test_stalled_reader_times_out_without_contention() -> None:
    """The only reader never accepts its block. Its pull ends as too slow and returns its bytes to the budget."""

    async def scenario() -> None:
        room = WritingRoom(BLOCK, timeout_ms=20, patience_ms=20)
        stalled = Pull(room)
        await stalled.task
        assert stalled.ended == "too slow"
        assert room.bytes == 0

    run(scenario)


# --- admission of calls and connections


def test_excess_calls_and_connections_are_rejected_with_retry_delay() -> None:
    async def scenario() -> None:
        check_admission_limits(Admission(Limits(calls_max=3, connections_max=2, retry_after_ms=70)))

    run(scenario)


def test_one_identity_is_limited_to_its_share_of_calls_and_connections() -> None:
    """One host is stopped at 64 connections and 100 calls. Another host can use the remaining connections."""

    async def scenario() -> None:
        admission = Admission(Limits(calls_max=200, connections_max=100, identity_percent=50, retry_after_ms=70))
        for call in range(64):
            admission.enter(f"ipv4:10.0.0.1:{call}")
        with pytest.raises(Refusal, match=r"64 connections .* host 10") as caught:
            admission.enter("ipv4:10.0.0.1:64")
        assert isinstance(caught.value, BeyondShare)
        assert (caught.value.reason, caught.value.retry_after_ms) == (Reason.BUSY, 70)
        for _ in range(36):
            admission.enter("ipv4:10.0.0.1:0")
        with pytest.raises(Refusal, match=r"100 calls .* host 10"):
            admission.enter("ipv4:10.0.0.1:0")
        for call in range(36):
            admission.enter(f"ipv4:10.0.0.2:{call}")
        with pytest.raises(Refusal, match="limit reached: 100 connections are served by this node"):
            admission.enter("ipv4:10.0.0.2:36")
        assert (admission.calls, admission.connections) == (136, 100)

    run(scenario)


def test_calls_with_a_token_count_against_the_token_not_the_host() -> None:
    """A token that has used its share is rejected from a new host too. Another token is admitted from a host that is
    already in use.
    """

    async def call(admission: Admission, token: str, host: str) -> None:
        CALLER.set(Caller(f"token {token} (worker)", TokenRole.WORKER, token))
        admission.enter(f"ipv4:{host}:1")

    async def scenario() -> None:
        admission = Admission(Limits(calls_max=100))
        for number in range(67):
            await asyncio.create_task(call(admission, "a1", f"10.0.0.{number % 3}"))
        with pytest.raises(Refusal, match=r"67 calls are served by this node for token a1 \(worker\)"):
            await asyncio.create_task(call(admission, "a1", "10.0.0.9"))
        await asyncio.create_task(call(admission, "b2", "10.0.0.1"))

    run(scenario)


def test_identity_share_never_restricts_a_client_below_64() -> None:
    assert [Limits().share(places) for places in (1, 64, 65, 90, 384, 1536)] == [1, 64, 64, 64, 257, 1029]
    assert Limits(identity_percent=100).share(384) == 384


def test_oldest_silent_connection_of_the_busiest_host_is_evicted_first() -> None:
    assert first_of_most({1: "a", 2: "b", 3: "b", 4: "c"}) == 2


def test_only_idle_connections_above_a_hosts_share_are_closed() -> None:
    """A host has six connections and a share of three. The second scan closes three idle ones, and keeps the busy
    ones and another host's.
    """

    async def scenario() -> None:
        with contextlib.ExitStack() as opened:
            listening = opened.enter_context(socket.create_server(("127.0.0.1", 0)))
            where = listening.getsockname()
            # A client that got this port on its own address would count as a connection of the server.
            opened.enter_context(socket.create_server(("127.0.0.2", where[1])))
            many = [opened.enter_context(socket.create_connection(where, 5, ("127.0.0.2", 0))) for _ in range(6)]
            few = [opened.enter_context(socket.create_connection(where, 5)) for _ in range(3)]
            for _ in (*many, *few):
                opened.enter_context(listening.accept()[0])
            busy = {(host, str(port)) for host, port in (connection.getsockname() for connection in many[:2])}
            counters = Counters()
            idle = IdleConnections(port=where[1], share=3, served=lambda: busy, counters=counters)
            await idle.check_connections()
            assert counters.all() == {}, "the first scan must spare new connections"
            await idle.check_connections()
            assert counters.all() == {"refused_idle_connection": 3}
            left = connections(where[1])
            assert busy <= left
            assert {(host, str(port)) for host, port in (connection.getsockname() for connection in few)} <= left

    run(scenario)


def test_retry_delay_adapts_to_load(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With 400 retrying clients, the delay grows until about 100 calls per second are rejected. It falls when the
    load ends and never exceeds its maximum.
    """
    now = [0.0]

    async def scenario() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now[0])
        busy = OverloadPolicy(Limits(retry_after_ms=100, retry_after_ms_max=5000, refusals_per_s=100))
        clients, rates = 400, []
        for _ in range(20):
            # Each client retries after the delay that it was given.
            rate = clients * 1000 // busy.retry_after_ms
            rates.append(rate)
            for _ in range(rate):
                busy.refusal("no")
            now[0] += 1.0
        assert rates[0] == 4000
        assert 80 <= rates[-1] <= 125
        assert busy.retry_after_ms == pytest.approx(4000, rel=0.2)
        for _ in range(3):
            busy.refusal("no")
            now[0] += 60.0
        assert busy.retry_after_ms == 100
        for _ in range(3):
            for _ in range(5000):
                busy.refusal("no")
            now[0] += 1.0
        assert busy.retry_after_ms == 5000
        monkeypatch.undo()

    asyncio.run(scenario())


def check_admission_limits(admission: Admission) -> None:
    for peer in ("a", "b", "a"):
        admission.enter(peer)
    for what in ("a", "c"):
        with pytest.raises(Refusal, match="3 calls") as caught:
            admission.enter(what)
        assert (caught.value.reason, caught.value.retry_after_ms) == (Reason.BUSY, 70)
        assert caught.value.code == "RESOURCE_EXHAUSTED"
    admission.leave("a")
    with pytest.raises(Refusal, match="2 connections"):
        admission.enter("c")
    admission.leave("a")
    admission.enter("c")
    assert (admission.calls, admission.connections) == (2, 2)


class Context:
    """A mock gRPC context. With `reads=False`, the client never reads the final status."""

    def __init__(self, *, reads: bool = True) -> None:
        self.status: grpc.StatusCode | None = None
        self.reads = reads

    def peer(self) -> str:
        return "ipv4:127.0.0.1:9"

    async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> None:
        self.status = code
        if not self.reads:
            await asyncio.Event().wait()
        raise grpc.aio.AbortError(details)


def test_excess_call_is_rejected_before_its_handler_runs() -> None:
    """With a limit of one call, a second call gets RESOURCE_EXHAUSTED and never reaches the handler."""

    async def scenario() -> None:
        begun: list[bytes] = []
        over = asyncio.Event()

        async def handler(request: Any, context: Any) -> Any:
            begun.append(request.name)
            await over.wait()
            return pb.ModelDescription()

        counters, admission = Counters(), Admission(Limits(calls_max=1))
        method = MethodHandlers(counters, admission).unary(pb.DescribeModelRequest, handler).unary_unary
        first = asyncio.create_task(method(pb.DescribeModelRequest(name="first").SerializeToString(), Context()))
        await run_pending_tasks()
        rejected = Context()
        with pytest.raises(grpc.aio.AbortError, match="1 calls are served"):
            await method(pb.DescribeModelRequest(name="second").SerializeToString(), rejected)
        assert rejected.status is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert begun == ["first"]
        over.set()
        await first
        assert admission.calls == 0
        assert counters.all() == {"refused_busy": 1}

    run(scenario)


def test_client_that_never_reads_the_status_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sending an error status blocks. The server closes the connection and releases the call."""
    severed: list[str] = []
    monkeypatch.setattr(calls_module, "sever", severed.append)

    async def handler(_: Any) -> None:
        raise Refusal(Reason.BUSY, "too slow")

    async def scenario() -> None:
        counters, admission = Counters(), Admission(Limits())
        method = MethodHandlers(counters, admission, part_ms=20).stream(handler).stream_stream
        with pytest.raises(asyncio.CancelledError):
            await method(None, Context(reads=False))
        assert severed == [{("127.0.0.1", "9")}]
        assert admission.calls == 0
        assert counters.all() == {"refused_busy": 1, "connections_closed_unread": 1}

    run(scenario)


def test_rejecting_a_disconnected_client_is_not_an_internal_error() -> None:
    """Sending the status fails because the client has left, so the call ends as cancelled. Otherwise gRPC would
    log an ExecuteBatchError traceback.
    """

    class Gone(Context):
        async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> None:
            raise grpc.aio.InternalError("Failed grpc_call_start_batch: 8")

    async def handler(_: Any) -> None:
        raise Refusal(Reason.BUSY, "too slow")

    async def scenario() -> None:
        counters, admission = Counters(), Admission(Limits())
        with pytest.raises(asyncio.CancelledError):
            await MethodHandlers(counters, admission).stream(handler).stream_stream(None, Gone())
        assert admission.calls == 0
        assert counters.all() == {"refused_busy": 1}

    run(scenario)


@pytest.mark.parametrize(("family", "host", "name"), [(socket.AF_INET, "127.0.0.1", "ipv4:127.0.0.1:{}")])
def test_sever_closes_only_the_given_connection(family: int, host: str, name: str) -> None:
    """One of two connections is severed, and the other still carries data. Unknown peers are ignored."""
    with socket.socket(family) as listening:
        listening.bind((host, 0))
        listening.listen()
        with (
            socket.create_connection(listening.getsockname()) as connection,
            socket.create_connection(listening.getsockname()) as other,
        ):
            ends = [listening.accept()[0] for _ in range(2)]
            connection.settimeout(30)
            assert connection_of(name.format(connection.getsockname()[1])) in connections(listening.getsockname()[1])
            assert sever({connection_of(name.format(connection.getsockname()[1]))}) == 1
            assert connection.recv(1) == b"", "the other end is gone"
            ends[1].sendall(b"x")
            assert other.recv(1) == b"x"
            assert not sever({connection_of("unix:nowhere")})
            assert not sever({connection_of("ipv4:127.0.0.1:1")})
            for end in ends:
                end.close()
