"""Data connections that share the server's polling threads."""

import asyncio
import contextlib
import os
import queue
import threading

import pytest

from paramserver.admin import certificates
from paramserver.net.lane_threads import LaneCallbacks
from paramserver.net.lanes import Lane, LaneBroken
from paramserver.net.tls import certificates_of
from paramserver.net.tls_socket import secure
from paramserver.server.lanes.pool import DEDICATED_MAX, POLLERS, LaneThreadPool
from paramserver.server.lanes.receiver import RunReceiver
from paramserver.wire.runs import Contribution, Run, run_header
from tests.unit.consensus.transport.tls_helpers import HOST, files
from tests.unit.server.lanes.lanes_helpers import connected

WAIT_S = 60


class Served:
    """A client's lane, and what the server's end of it reports."""

    def __init__(self, pool, ends):
        self.client, server = ends
        self.frames, self.ends = queue.SimpleQueue(), queue.SimpleQueue()
        callbacks = LaneCallbacks(
            received=lambda run, _: self.frames.put((run_header(run), run.blocks[0].payload)),
            ended=self.ends.put,
        )
        self.carrier = pool.carrier(server, RunReceiver(server).runs(), callbacks)
        self.carrier.start()

    def echo(self, frames):
        """Send the frames without waiting, and check that each is echoed back unchanged."""
        sender = threading.Thread(target=lambda: [self.client.send(*frame) for frame in frames])
        sender.start()
        for frame in frames:
            self.carrier.send(*self.frames.get(timeout=WAIT_S))
            assert self.client.receive() == frame
            self.carrier.taken()
        sender.join()

    def close(self):
        self.carrier.close()
        self.client.close()


@contextlib.contextmanager
def serving(dedicated_max=0):
    pool, served = LaneThreadPool(dedicated_max), []

    def serve(ends):
        served.append(Served(pool, ends))
        return served[-1]

    try:
        yield serve
    finally:
        for lane in served:
            lane.close()
        pool.close()


FRAMES = [
    (run_header(Run(block=block, blocks=[Contribution()])), payload)
    for block, payload in enumerate((b"", b"x", os.urandom(2 << 20), b"1234", b"5"))
]


def test_thread_count_is_limited_for_many_lanes():
    before = set(threading.enumerate())
    with serving(DEDICATED_MAX) as serve:
        for lane in [serve(connected()) for _ in range(3 * DEDICATED_MAX)]:
            lane.echo(FRAMES[:2])
        assert len(set(threading.enumerate()) - before) == 2 * DEDICATED_MAX + POLLERS


def test_stalled_clients_do_not_block_other_clients():
    """As many clients as there are polling threads stop in the middle of a frame and read nothing. A further client
    still exchanges frames.
    """
    with serving() as serve:
        for _ in range(POLLERS):
            stalled = serve(connected(room=4096))
            stalled.client.connection.sendall(b"LF")
            for _ in range(8):
                stalled.carrier.send(*FRAMES[2])
        serve(connected()).echo(FRAMES)


def test_frames_pass_under_tls(tmp_path):
    """Frames of 0 bytes to 2 MiB are echoed unchanged over a TLS connection on a shared polling thread."""
    certificates.create(tmp_path, [HOST], days=1)
    loaded = certificates_of(files(tmp_path)).current()
    sockets = [lane.connection for lane in connected()]

    async def handshake():
        for connection in sockets:
            connection.setblocking(False)
        return await asyncio.gather(secure(sockets[0], loaded.client, HOST), secure(sockets[1], loaded.server))

    with serving() as serve:
        serve([Lane(connection) for connection in asyncio.run(handshake())]).echo(FRAMES)


@pytest.mark.parametrize(
    ("data", "finish", "expected_text"),
    [
        (b"", True, None),
        (b"LF", True, "ended within"),
        (b"LF", False, "stalled"),
        (b"GET / HT", False, "not a frame"),
    ],
)
def test_the_end_of_a_lane_is_reported_with_its_reason(data, finish, expected_text):
    """A client closes or stalls after sending the given bytes. A clean close reports no problem, and any other end
    reports LaneBroken with the cause.
    """
    with serving() as serve:
        served = serve(connected(stall_ms=0 if finish else 50))
        served.client.connection.sendall(data)
        if finish:
            served.client.finish()
        problem = served.ends.get(timeout=WAIT_S)
        assert (
            problem is None
            if expected_text is None
            else isinstance(problem, LaneBroken) and expected_text in str(problem)
        )


def test_lane_fails_when_the_client_stops_reading():
    with serving() as serve:
        served = serve(connected(room=4096, stall_ms=50))
        for _ in range(32):
            served.carrier.send(*FRAMES[2])
        assert isinstance(served.ends.get(timeout=WAIT_S), OSError)
