"""TCP receive windows of connections that share a link, tested on a simulated link and on real sockets."""

import os
import socket
import struct
import threading
from contextlib import closing, contextmanager

import pytest

from paramserver.lab.hosts import Hosts, unavailable
from paramserver.net import flow
from paramserver.net.flow import LANE_BYTES, REPLICATION_BYTES, Window
from paramserver.net.lanes import Lane
from paramserver.server.security.sockets import SocketSecurity

privileged = pytest.mark.skipif(unavailable() is not None, reason=str(unavailable()))
MBIT = 125_000
ROUND_TRIP_S = 0.0002


def rates(windows, link, *, rounds, foreign_bytes=0):
    """Connections share a link in proportion to their windows. Returns their last rates, and the bytes in the queue."""
    for _ in range(rounds):
        in_flight_bytes = sum(window.size for window in windows) + foreign_bytes
        delay_s = max(ROUND_TRIP_S, in_flight_bytes / link)
        flow_rates = [window.size / delay_s for window in windows]
        for window, rate in zip(windows, flow_rates, strict=True):
            window.update(rate, ROUND_TRIP_S)
    return flow_rates, in_flight_bytes - link * ROUND_TRIP_S


@pytest.mark.parametrize("mbit", [10, 1000, 25_000, 100_000])
def test_one_connection_fills_a_link_of_any_rate_within_four_samples(mbit):
    assert rates([Window(LANE_BYTES)], mbit * MBIT, rounds=4)[0] == [pytest.approx(mbit * MBIT)]


@pytest.mark.parametrize("mbit", [100, 1000])
def test_connections_share_by_allowance_and_keep_the_queue_short(mbit):
    """Two data connections converge to equal rates although one started earlier. Replication gets four times that
    rate, and the queue stays short.
    """
    early, link = Window(LANE_BYTES), mbit * MBIT
    rates([early], link, rounds=3)
    (first, second, replication), queued = rates(
        [early, Window(LANE_BYTES), Window(REPLICATION_BYTES)], link, rounds=99
    )
    assert first == pytest.approx(second, rel=0.01)
    assert replication == pytest.approx(4 * second, rel=0.01)
    assert queued < 2 * LANE_BYTES + REPLICATION_BYTES + 0.003 * link


def test_connection_is_not_starved_by_other_traffic():
    """With 1 MiB of other traffic in flight, a connection keeps over a third of its rate. Its window returns to the
    previous size afterwards.
    """
    windows, link = [Window(LANE_BYTES) for _ in range(4)], 250 * MBIT
    baseline, size = rates(windows, link, rounds=50)[0][0], windows[0].size
    rates(windows, link, rounds=10, foreign_bytes=1 << 20)
    assert min(rates(windows, link, rounds=1, foreign_bytes=1 << 20)[0][0] for _ in range(500)) > baseline / 3
    rates(windows, link, rounds=30)
    assert windows[0].size == pytest.approx(size, rel=0.01)


def test_a_link_that_has_become_slower_gets_a_short_queue_again():
    windows = [Window(LANE_BYTES) for _ in range(4)]
    rates(windows, 1000 * MBIT, rounds=50)
    assert rates(windows, 100 * MBIT, rounds=60)[1] < 5 * LANE_BYTES


def test_connections_within_a_host_have_no_flow_control():
    with (
        socket.create_server(("127.0.0.2", 0)) as listener,
        socket.create_connection(listener.getsockname()) as connection,
    ):
        assert flow.controlled(connection, LANE_BYTES) is connection


class MockSocket:
    """Reports a path in Linux's `struct tcp_info`, and records the window limits that it gets."""

    def __init__(self, *, segment=1448, round_trip_us=200, window=65_535, info_bytes=280):
        self.segment, self.round_trip_us, self.window, self.info_bytes = segment, round_trip_us, window, info_bytes
        self.limits = []

    def getsockname(self):
        return "192.0.2.1", 1

    def getpeername(self):
        return "192.0.2.2", 1

    def getsockopt(self, level, option, size):
        if option == socket.TCP_CONGESTION:
            return b"cubic"
        info = bytearray(280)
        for offset, value in {84: self.segment, 148: self.round_trip_us, 232: self.window}.items():
            struct.pack_into("=I", info, offset, value)
        return bytes(info[: min(size, self.info_bytes)])

    def setsockopt(self, level, option, value):
        assert option == socket.TCP_WINDOW_CLAMP
        self.limits.append(value)

    def recv_into(self, buffer, nbytes, flags):
        return len(buffer)


BLOCK = memoryview(bytearray(1 << 20))


@pytest.fixture(autouse=True)
def _on_any_kernel(monkeypatch):
    monkeypatch.setenv(flow.ENVIRONMENT, "on")


@pytest.mark.parametrize(
    ("release", "limited"),
    [
        ("5.14.0-362.8.1.el9_3.x86_64", False),
        ("5.15.0-91-generic", False),
        ("6.6.0", False),
        ("6.7.0", True),
        ("6.12.9+deb13", True),
        ("7.0", True),
    ],
)
def test_kernels_that_may_stall_get_no_limit_by_default(monkeypatch, release, limited):
    monkeypatch.delenv(flow.ENVIRONMENT)
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "host", release, "", "x86_64")))
    flow.controlled(mock := MockSocket(), LANE_BYTES).recv_into(BLOCK, 0, 0)
    assert bool(mock.limits) == limited


def test_flow_control_can_be_forced_when_kernel_reports_no_window():
    flow.controlled(mock := MockSocket(info_bytes=232), LANE_BYTES)
    assert mock.limits == [LANE_BYTES]


def test_a_closed_window_is_limited_only_after_it_has_opened():
    connection = flow.controlled(mock := MockSocket(window=0), LANE_BYTES)
    connection.recv_into(BLOCK)
    assert mock.limits == []
    mock.window = 1448
    connection.recv_into(BLOCK)
    assert mock.limits == [LANE_BYTES]


def test_window_limit_is_lifted_once_when_latency_becomes_high():
    """The round-trip time goes from 50 ms to 0.2 ms and back. The limit is set once and lifted once."""
    connection = flow.controlled(mock := MockSocket(round_trip_us=50_000), LANE_BYTES)
    for mock.round_trip_us in (50_000, 200, 50_000, 50_000):
        connection.recv_into(BLOCK)
    assert mock.limits == [LANE_BYTES, flow.WINDOW_BYTES_MAX]


@pytest.mark.parametrize("segment", [536, 1448, 8948, 65_468])
def test_a_window_holds_four_segments_and_replication_keeps_its_share(segment):
    flow.controlled(lane := MockSocket(segment=segment), LANE_BYTES)
    flow.controlled(replication := MockSocket(segment=segment), REPLICATION_BYTES)
    assert lane.limits == [max(LANE_BYTES, 4 * segment)]
    assert replication.limits == [4 * lane.limits[0]]


@contextmanager
def connected():
    with Hosts(2, mbit=200) as hosts:
        with hosts.entered(1):
            listener = socket.create_server((hosts.address(1), 0))
        with listener, hosts.entered(0), socket.create_connection(listener.getsockname()) as near:
            with listener.accept()[0] as far:
                yield near, far


def send_block(near, far):
    """Send a block over lanes. Returns the limit of the receiver's window."""
    block = bytes(range(256)) * 4096
    with closing(Lane(near)) as sender, closing(Lane(far.dup())) as receiver:
        thread = threading.Thread(target=sender.send, args=(b"header", block))
        thread.start()
        assert receiver.receive() == (b"header", block)
        thread.join()
    return far.getsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP)


@privileged
def test_lane_between_nearby_hosts_limits_its_window_and_avoids_bbr(monkeypatch):
    monkeypatch.setattr(flow, "NEAR_S", 60)  # On a busy machine, even these hosts may seem far apart.
    monkeypatch.setattr(Window, "size", 40_960)
    with connected() as (near, far):
        assert send_block(near.dup(), far) == 40_960
        assert not near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")


@privileged
def test_high_latency_path_keeps_congestion_control_and_has_no_limit(monkeypatch):
    monkeypatch.setattr(flow, "NEAR_S", 0)
    monkeypatch.setattr(Window, "size", 40_960)
    with connected() as (near, far):
        before = near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
        assert send_block(near.dup(), far) > 40_960
        assert near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16) == before


@privileged
def test_environment_variable_disables_flow_control(monkeypatch):
    with connected() as (near, _):
        assert flow.controlled(near, LANE_BYTES) is not near
        assert SocketSecurity(None).bulk(near) is not near
        monkeypatch.setenv(flow.ENVIRONMENT, "off")
        assert flow.controlled(near, LANE_BYTES) is near
