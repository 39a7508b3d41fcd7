"""A lane sends small frames without its sending thread, and keeps all frames in order."""

import queue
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


@pytest.mark.parametrize("waiting", [1, 2, 10])
def test_only_a_limited_number_of_frames_waits_for_the_owner(waiting):
    arrived, taken = queue.SimpleQueue(), []
    callbacks = LaneCallbacks(received=lambda header, _: arrived.put(header[0] - len(taken)), ended=repr)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lane = LaneThreads(Lane(socket.create_connection(listener.getsockname())), callbacks, ahead=waiting)
        with closing(lane), closing(Lane(listener.accept()[0])) as far:
            for number in range(1, 21):
                far.send(bytes([number]), bytes(100))
            lane.start()
            assert [arrived.get(timeout=60) for _ in range(waiting)] == list(range(1, waiting + 1))
            for _ in range(20 - waiting):
                taken.append(True)
                lane.taken()
                assert arrived.get(timeout=60) == waiting
