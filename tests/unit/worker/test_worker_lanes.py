"""Tests when a client falls back from data connections (lanes) to gRPC."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from paramserver.net import lanes
from paramserver.wire.frames import BlockStatus, Hello
from paramserver.wire.runs import Reply, encode_reply
from paramserver.worker.push.push_stream import PushStream
from paramserver.worker.transport import lane_ports as choice
from tests.unit.skipping import Clock
from tests.unit.worker.pull_lanes_helpers import ADDRESS, KEY, Call


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(choice, "time", SimpleNamespace(monotonic=(fake_clock := Clock())))
    return fake_clock


def test_lane_port_is_avoided_longer_after_repeated_failures(clock: Clock) -> None:
    """After one burst of failed connections, the port is eligible again within 10 s. After a second burst, it is
    not.
    """
    unreachable = choice.UnreachableLanePorts()
    for avoided in (False, True):
        for _stream in range(3):
            unreachable.add(ADDRESS, 2, ConnectionRefusedError())
        assert ADDRESS in unreachable
        clock.now_s += 10
        assert (ADDRESS in unreachable) is avoided


def test_lane_stays_in_use_after_occasional_failures() -> None:
    unreachable = choice.UnreachableLanePorts()
    for _ in range(10):
        unreachable.broke(ADDRESS, 2)
        assert ADDRESS not in unreachable
        unreachable.carried(ADDRESS)


def test_response_that_stalls_mid_frame_breaks_the_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server sends the first two bytes of a frame and then nothing. `receive()` raises LaneBroken after the
    stall timeout.
    """
    with socket.create_server(("127.0.0.1", 0)) as listening:
        near = socket.create_connection(listening.getsockname())
        with near, listening.accept()[0] as far:
            far.sendall(b"PSLANE1<LF")
            monkeypatch.setattr(socket, "create_connection", lambda *_: near)
            monkeypatch.setattr(lanes, "REPLY_STALL_MS", 50)
            with pytest.raises(lanes.LaneBroken, match="stalled within a frame"):
                lanes.connect("127.0.0.1", lanes.LaneOffer(2, KEY), timeout_s=1).receive()


def test_fallback_to_grpc_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """A full server offers no lane on two streams. Both streams work, and the fallback is logged only once."""

    class Full(Call):
        lane_port = choice.LanePort(ADDRESS, choice.UnreachableLanePorts(), None)
        run_bytes = 1

        def __init__(self) -> None:
            super().__init__()
            self.replies = [None, encode_reply(Reply(status=BlockStatus.STREAM_OPEN))]

        async def write(self, data: bytes) -> None: ...

        async def read(self) -> bytes | None:
            return self.replies.pop()

    async def main() -> None:
        for _ in range(2):
            conversation = Mock(frames_after=lambda *_: None)
            hello = Hello(cluster=bytes(16), group=1, model=1, generation=1, placement_epoch=1)
            await PushStream(Full(), conversation).run(hello)
            conversation.received.assert_called_once()

    asyncio.run(main())
    assert caplog.text.count("go over gRPC") == 1
