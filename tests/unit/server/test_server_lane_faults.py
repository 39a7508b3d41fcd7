"""Injected faults on data connections (lanes).

The frames fit in the kernel's buffers, so one thread can drive both ends.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import TypeAlias

import pytest

from paramserver.net.lanes import Lane, LaneBroken
from paramserver.server.fault_injection.lane_sockets import (
    CUT,
    DEAD,
    PIECE_BYTES,
    TO_SERVER,
    TO_WORKER,
    TRICKLE,
    LaneFaults,
)

BLOCK = bytes(range(256)) * 16
Connect: TypeAlias = Callable[[], tuple[Lane, Lane]]


@pytest.fixture
def faults() -> LaneFaults:
    return LaneFaults()


@pytest.fixture
def connect(faults: LaneFaults) -> Iterator[Connect]:
    """Provide a function that returns the worker's and the server's end of a new lane."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:

        def open_lane() -> tuple[Lane, Lane]:
            worker = stack.enter_context(closing(Lane(socket.create_connection(listener.getsockname()))))
            return worker, stack.enter_context(closing(Lane(faults.wrap(listener.accept()[0]))))

        yield open_lane


def is_delivered(sender: Lane, receiver: Lane, payload: bytes = BLOCK) -> bool:
    sender.send(b"header", payload)
    return receiver.receive() == (b"header", memoryview(payload))


def active_lane(connect: Connect, direction: str) -> tuple[Lane, Lane]:
    """Open a lane and send one block over it. Return the sender and the receiver for `direction`."""
    worker, server = connect()
    assert is_delivered(worker, server)
    return (worker, server) if direction == TO_SERVER else (server, worker)


@pytest.mark.parametrize("direction", [TO_SERVER, TO_WORKER])
def test_cut_breaks_the_lane_in_the_middle_of_the_next_block(
    faults: LaneFaults, connect: Connect, direction: str
) -> None:
    """Empty frames and the opposite direction are unaffected. The next block is truncated, and its receiver raises
    LaneBroken.
    """
    sender, receiver = active_lane(connect, direction)
    assert faults.set(how=CUT, direction=direction) == 1
    assert is_delivered(receiver, sender)
    assert is_delivered(sender, receiver, b"")
    assert faults.state()["lanes_struck"] == 0
    if direction == TO_SERVER:
        sender.send(b"header", BLOCK)
    else:
        with pytest.raises(BrokenPipeError):
            sender.send(b"header", BLOCK)
    with pytest.raises(LaneBroken, match="within a frame"):
        receiver.receive()
    assert faults.state()["lanes_struck"] == 1


def test_dead_lane_drops_data_in_one_direction_only(faults: LaneFaults, connect: Connect) -> None:
    """A lane is made to drop data sent to the server. The worker's frame is lost, while the server's frame is
    delivered.
    """
    worker, server = active_lane(connect, TO_SERVER)
    faults.set(how=DEAD, direction=TO_SERVER)
    worker.send(b"header", BLOCK)
    worker.finish()
    assert server.receive() is None
    assert is_delivered(server, worker)
    assert faults.state()["lanes_struck"] == 1


def test_healing_closes_only_lanes_that_lost_data(faults: LaneFaults, connect: Connect) -> None:
    """A fault covers two lanes, but only one sends data during it. Healing closes that lane, and the idle lane keeps
    working.
    """
    (server, worker), idle = active_lane(connect, TO_WORKER), active_lane(connect, TO_WORKER)
    assert faults.set(how=DEAD, direction=TO_WORKER) == 2
    server.send(b"header", BLOCK)
    assert is_delivered(worker, server)
    assert faults.state()["lanes_struck"] == 1
    faults.heal()
    assert worker.receive() is None
    assert is_delivered(*idle)


@pytest.mark.parametrize("direction", [TO_SERVER, TO_WORKER])
def test_trickle_limits_the_rate_without_losing_data(
    faults: LaneFaults, connect: Connect, direction: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At 1,000 bytes per second, a 4 KiB block arrives intact after about 4 s of mocked waits. Healing ends the
    delays.
    """
    waits: list[float] = []
    ends = active_lane(connect, direction)
    faults.set(how=TRICKLE, direction=direction, bytes_per_s=1000)
    assert faults._fault is not None
    monkeypatch.setattr(faults._fault.healed, "wait", waits.append)
    assert is_delivered(*ends)
    assert faults.state()["lanes_struck"] == 1
    faults.heal()
    assert is_delivered(*ends)
    assert sum(waits) * 1000 == pytest.approx(len(BLOCK), abs=PIECE_BYTES)


def test_fault_skips_closed_unused_and_newer_lanes(faults: LaneFaults, connect: Connect) -> None:
    active_lane(connect, TO_SERVER)[1].close()
    unused = connect()
    assert faults.set(how=CUT, direction=TO_SERVER) == 0
    assert is_delivered(*unused)
    assert is_delivered(*active_lane(connect, TO_SERVER))
