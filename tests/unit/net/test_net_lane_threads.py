"""A lane sends small frames without its sending thread, and keeps all frames in order."""

import socket
import threading
from contextlib import closing

import pytest

from paramserver.net.lane_threads import DIRECT_BYTES_MAX, LaneCallbacks, LaneThreads
from paramserver.net.lanes import Lane


@pytest.fixture
def ends():
    """Yield the sender, the threads on which it has reported its frames, and the receiver."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 << 10)
        senders = []
        callbacks = LaneCallbacks(received=print, sent=lambda: senders.append(threading.get_ident()), ended=repr)
        with closing(LaneThreads(Lane(near), callbacks)) as lane, closing(Lane(listener.accept()[0])) as far:
            lane.start()
            yield lane, senders, far


def test_a_small_frame_wakes_no_thread(ends):
    lane, senders, far = ends
    lane.send(b"head", b"body")
    assert senders == [threading.get_ident()]
    assert far.receive() == (b"head", b"body")


def test_frames_stay_in_order_when_the_socket_is_full(ends):
    lane, _, far = ends
    sizes = [10, DIRECT_BYTES_MAX, 10, DIRECT_BYTES_MAX, DIRECT_BYTES_MAX + 1, 0, 10] * 3
    frames = [(bytes([number]), bytes([number]) * size) for number, size in enumerate(sizes)]
    for frame in frames:
        lane.send(*frame)
    assert [far.receive() for _ in frames] == frames
