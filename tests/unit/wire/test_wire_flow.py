"""The receive windows that share a link: on a model of a link, and on sockets between two hosts."""

import socket
import threading
from contextlib import closing, contextmanager

import pytest

from paramserver.lab.hosts import Hosts, unavailable
from paramserver.server.security.sockets import SocketSecurity
from paramserver.wire import flow
from paramserver.wire.flow import LANE_BYTES, REPLICATION_BYTES, Window
from paramserver.wire.lanes import Lane

privileged = pytest.mark.skipif(unavailable() is not None, reason=str(unavailable()))
MBIT = 125_000
ROUND_TRIP_S = 0.0002


def rates(windows, link, *, rounds, foreign_bytes=0):
    """Connections share a link in proportion to their windows. Returns their last rates, and the bytes in the queue."""
    for _ in range(rounds):
        flying = sum(window.size for window in windows) + foreign_bytes
        delay_s = max(ROUND_TRIP_S, flying / link)
        found = [window.size / delay_s for window in windows]
        for window, rate in zip(windows, found, strict=True):
            window.update(rate, ROUND_TRIP_S)
    return found, flying - link * ROUND_TRIP_S


@pytest.mark.parametrize("mbit", [10, 1000, 25_000, 100_000])
def test_one_connection_fills_a_link_of_any_rate_within_four_samples(mbit):
    assert rates([Window(LANE_BYTES)], mbit * MBIT, rounds=4)[0] == [pytest.approx(mbit * MBIT)]


@pytest.mark.parametrize("mbit", [100, 1000])
def test_connections_share_by_allowance_and_keep_the_queue_short(mbit):
    early, link = Window(LANE_BYTES), mbit * MBIT
    rates([early], link, rounds=3)
    (first, second, replication), queued = rates(
        [early, Window(LANE_BYTES), Window(REPLICATION_BYTES)], link, rounds=99
    )
    assert first == pytest.approx(second, rel=0.01)
    assert replication == pytest.approx(4 * second, rel=0.01)
    assert queued < 2 * LANE_BYTES + REPLICATION_BYTES + 0.003 * link


def test_other_traffic_does_not_starve_a_connection_and_the_window_shrinks_afterwards():
    windows, link = [Window(LANE_BYTES) for _ in range(4)], 250 * MBIT
    usual, size = rates(windows, link, rounds=50)[0][0], windows[0].size
    rates(windows, link, rounds=10, foreign_bytes=1 << 20)
    assert min(rates(windows, link, rounds=1, foreign_bytes=1 << 20)[0][0] for _ in range(500)) > usual / 3
    rates(windows, link, rounds=30)
    assert windows[0].size == pytest.approx(size, rel=0.01)


def test_a_link_that_has_become_slower_gets_a_short_queue_again():
    windows = [Window(LANE_BYTES) for _ in range(4)]
    rates(windows, 1000 * MBIT, rounds=50)
    assert rates(windows, 100 * MBIT, rounds=60)[1] < 5 * LANE_BYTES


def test_connections_within_a_host_are_left_alone():
    with socket.create_server(("127.0.0.2", 0)) as listener, socket.create_connection(listener.getsockname()) as one:
        assert flow.controlled(one, LANE_BYTES) is one


@contextmanager
def connected():
    with Hosts(2, mbit=200) as hosts:
        with hosts.entered(1):
            listener = socket.create_server((hosts.address(1), 0))
        with listener, hosts.entered(0), socket.create_connection(listener.getsockname()) as near:
            with listener.accept()[0] as far:
                yield near, far


def carry(near, far):
    """Send a block over lanes. Returns the limit of the receiver's window."""
    block = bytes(range(256)) * 4096
    with closing(Lane(near)) as sender, closing(Lane(far.dup())) as receiver:
        thread = threading.Thread(target=sender.send, args=(b"header", block))
        thread.start()
        assert receiver.receive() == (b"header", block)
        thread.join()
    return far.getsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP)


@privileged
def test_a_lane_between_hosts_limits_its_window_and_leaves_bbr(monkeypatch):
    monkeypatch.setattr(flow, "NEAR_S", 60)  # On a busy machine, even these hosts may seem far apart.
    monkeypatch.setattr(Window, "size", 40_960)
    with connected() as (near, far):
        assert carry(near.dup(), far) == 40_960
        assert not near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")


@privileged
def test_a_long_path_keeps_its_congestion_control_and_has_no_limit(monkeypatch):
    monkeypatch.setattr(flow, "NEAR_S", 0)
    monkeypatch.setattr(Window, "size", 40_960)
    with connected() as (near, far):
        before = near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
        assert carry(near.dup(), far) > 40_960
        assert near.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16) == before


@privileged
def test_the_environment_turns_it_off(monkeypatch):
    with connected() as (near, _):
        assert flow.controlled(near, LANE_BYTES) is not near
        assert SocketSecurity(None).bulk(near) is not near
        monkeypatch.setenv(flow.ENVIRONMENT, "off")
        assert flow.controlled(near, LANE_BYTES) is near
