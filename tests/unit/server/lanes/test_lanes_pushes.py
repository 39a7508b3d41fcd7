"""Shutdown and error handling of a push stream's data connection (lane)."""

from __future__ import annotations

import asyncio
import struct
import threading
from collections.abc import Callable

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.threads.mailbox import Mailbox
from paramserver.net.lanes import Lane, decode_answer, decode_offer
from paramserver.server.calls.limits import Limits
from paramserver.server.calls.read_budget import RetainedBuffers
from paramserver.server.lanes.outbox import StreamOutbox
from paramserver.server.lanes.pool import LaneThreadPool
from paramserver.server.lanes.pushes import PushLane
from paramserver.server.observe.load import StreamLoad
from paramserver.server.shard.leader.streams import Admitted
from paramserver.wire.frames import PushKind, join_frame
from paramserver.wire.runs import Contribution, Run, run_header
from tests.unit.server.lanes.lanes_helpers import connected


class Parked:
    """A stream whose first frame is held until the stream ends."""

    def __init__(self) -> None:
        self.held: list[Admitted] = []
        self.arrived = asyncio.Event()

    def offer(self, run: Run, admitted: Admitted) -> None:
        self.held.append(admitted)
        self.arrived.set()

    def close(self) -> None:
        for admitted in self.held:
            admitted()


def pushing(server: Lane, stream: Parked, outbox: StreamOutbox) -> PushLane:
    return PushLane(
        server,
        stream,  # type: ignore[arg-type]
        outbox,
        info=None,
        loop_bytes=0,
        pool=LaneThreadPool(),
        post=Mailbox(asyncio.get_running_loop().call_soon_threadsafe).post,
        stalled=lambda: Refusal(Reason.INTERNAL, "stalled"),
    )


async def ended_early() -> list[str]:
    """End a lane while its socket has unread frames, and return the names of the threads that remain."""
    client, server = connected()
    outbox, stream = StreamOutbox(RetainedBuffers(1 << 20), Limits()), Parked()
    before = set(threading.enumerate())
    lane = pushing(server, stream, outbox)
    for block in range(20):
        client.send(run_header(Run(block=block, blocks=[Contribution(PushKind.SKIP)])), b"")
    serving = asyncio.create_task(lane.serve(StreamLoad()))
    await stream.arrived.wait()
    outbox.end(Refusal(Reason.NOT_LEADER, "another leads"))
    await serving
    stream.close()
    threads = set(threading.enumerate()) - before
    for thread in threads:
        await asyncio.to_thread(thread.join, 10)
    client.close()
    return [thread.name for thread in threads if thread.is_alive()]


def test_lane_threads_exit_despite_unread_frames() -> None:
    assert asyncio.run(ended_early()) == []


def test_lane_times_out_when_buffered_replies_are_not_delivered() -> None:
    """The kernel accepts a reply that the client never reads. The server's next receive fails with TimeoutError."""
    client, server = connected(room=4096, stall_ms=200, kernel_limit=True)
    server.send(b"header", bytes(100_000))
    problems: list[OSError] = []

    def receive() -> None:
        try:
            server.receive()
        except OSError as error:
            problems.append(error)

    receiving = threading.Thread(target=receive, daemon=True)
    receiving.start()
    receiving.join(20)
    client.close()
    assert [type(problem) for problem in problems] == [TimeoutError]


@pytest.mark.parametrize(
    ("data", "expected_text"),
    [
        (b"GET / HTTP/1.1", "not a frame"),
        (struct.pack("<2sHI", b"LF", 8, 5 << 20), "5242880"),
        (struct.pack("<2sHI", b"LF", 65535, 0), "65535"),
        (struct.pack("<2sHI", b"LF", 8, 0) + b"half", "stalled within a frame"),
    ],
)
def test_malformed_frame_is_rejected_with_a_retryable_error(data: bytes, expected_text: str) -> None:
    """The client sends another protocol, an oversized frame or a truncated frame. The error names the problem."""

    async def scenario() -> Refusal | None:
        client, server = connected(stall_ms=50)
        client._connection.sendall(data)
        outbox = StreamOutbox(RetainedBuffers(1 << 20), Limits())
        await pushing(server, Parked(), outbox).serve(StreamLoad())
        client.close()
        return outbox.refusal

    refusal = asyncio.run(scenario())
    assert refusal is not None
    assert expected_text in refusal.message
    assert refusal.retryable, "bytes may have been lost in transit, so a new lane may work"


@pytest.mark.parametrize("decode", [decode_offer, decode_answer])
def test_malformed_lane_handshake_is_rejected(decode: Callable[[bytes], object]) -> None:
    with pytest.raises(Refusal, match="bytes that cannot be parsed"):
        decode(join_frame(b"\xff\xff\xff", b""))
