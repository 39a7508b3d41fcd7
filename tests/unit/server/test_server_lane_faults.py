"""What the faults of lanes do to frames. Frames fit into the kernel's buffers, so one thread plays both ends."""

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
    """Makes the worker's end and the server's."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:

        def both() -> tuple[Lane, Lane]:
            worker = stack.enter_context(closing(Lane(socket.create_connection(listener.getsockname()))))
            return worker, stack.enter_context(closing(Lane(faults.wrap(listener.accept()[0]))))

        yield both


def passes(sender: Lane, receiver: Lane, payload: bytes = BLOCK) -> bool:
    sender.send(b"header", payload)
    return receiver.receive() == (b"header", memoryview(payload))


def used(connect: Connect, direction: str) -> tuple[Lane, Lane]:
    """Sender and receiver in that direction, of a lane that has carried a block."""
    worker, server = connect()
    assert passes(worker, server)
    return (worker, server) if direction == TO_SERVER else (server, worker)


@pytest.mark.parametrize("direction", [TO_SERVER, TO_WORKER])
def test_a_cut_waits_for_a_block_and_ends_within_it(faults: LaneFaults, connect: Connect, direction: str) -> None:
    sender, receiver = used(connect, direction)
    assert faults.set(how=CUT, direction=direction) == 1
    assert passes(receiver, sender)
    assert passes(sender, receiver, b"")
    assert faults.state()["lanes_struck"] == 0
    if direction == TO_SERVER:
        sender.send(b"header", BLOCK)
    else:
        with pytest.raises(BrokenPipeError):
            sender.send(b"header", BLOCK)
    with pytest.raises(LaneBroken, match="within a frame"):
        receiver.receive()
    assert faults.state()["lanes_struck"] == 1


def test_what_a_worker_sends_is_lost_and_the_other_direction_lives(faults: LaneFaults, connect: Connect) -> None:
    worker, server = used(connect, TO_SERVER)
    faults.set(how=DEAD, direction=TO_SERVER)
    worker.send(b"header", BLOCK)
    worker.finish()
    assert server.receive() is None
    assert passes(server, worker)
    assert faults.state()["lanes_struck"] == 1


def test_only_a_lane_that_lost_bytes_ends_when_it_heals(faults: LaneFaults, connect: Connect) -> None:
    (server, worker), idle = used(connect, TO_WORKER), used(connect, TO_WORKER)
    assert faults.set(how=DEAD, direction=TO_WORKER) == 2
    server.send(b"header", BLOCK)
    assert passes(worker, server)
    assert faults.state()["lanes_struck"] == 1
    faults.heal()
    assert worker.receive() is None
    assert passes(*idle)


@pytest.mark.parametrize("direction", [TO_SERVER, TO_WORKER])
def test_a_trickle_waits_for_each_piece_and_loses_nothing(
    faults: LaneFaults, connect: Connect, direction: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    ends = used(connect, direction)
    faults.set(how=TRICKLE, direction=direction, bytes_per_s=1000)
    assert faults._fault is not None
    monkeypatch.setattr(faults._fault.healed, "wait", waits.append)
    assert passes(*ends)
    assert faults.state()["lanes_struck"] == 1
    faults.heal()
    assert passes(*ends)
    assert sum(waits) * 1000 == pytest.approx(len(BLOCK), abs=PIECE_BYTES)


def test_closed_unused_and_later_lanes_are_spared(faults: LaneFaults, connect: Connect) -> None:
    used(connect, TO_SERVER)[1].close()
    unused = connect()
    assert faults.set(how=CUT, direction=TO_SERVER) == 0
    assert passes(*unused)
    assert passes(*used(connect, TO_SERVER))
