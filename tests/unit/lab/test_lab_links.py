"""Tests the network fault proxy with real loopback sockets."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from paramserver.lab.lines import SocketFolder
from paramserver.lab.links.conditions import Condition
from paramserver.lab.links.control import Links
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError
from paramserver.processes.ports import ReservedPorts

SOON_S = 30.0
SILENCE_S = 0.15
"""How long a socket must receive nothing to count as silent."""


class Ends:
    """Listeners for nodes 1 to 3 and the proxy between them. `dial` connects through the proxy."""

    def __init__(self, directory: Path) -> None:
        self.listeners = {node: socket.create_server(("127.0.0.1", 0)) for node in (1, 2, 3)}
        for listener in self.listeners.values():
            listener.settimeout(SOON_S)
        self.sockets = SocketFolder(directory)
        self.addresses = {node: address_of(listener) for node, listener in self.listeners.items()}
        self.open: list[socket.socket] = []

        def start(name: str, command: list[str]) -> Child:
            child = Child(name, command, directory / "links.log")
            child.start()
            return child

        self.links = Links(self.addresses, sockets=self.sockets, start=start)
        self.links.start()

    def dial_only(self, source: int, target: int) -> socket.socket:
        host, _, port = self.links.dial(source)[self.addresses[target]].rpartition(":")
        near = socket.create_connection((host, int(port)), SOON_S)
        self.open.append(near)
        return near

    def dial(self, source: int = 1, target: int = 2) -> tuple[socket.socket, socket.socket]:
        near = self.dial_only(source, target)
        far, _ = self.listeners[target].accept()
        far.settimeout(SOON_S)
        self.open.append(far)
        return near, far

    def clean(self) -> None:
        self.links.heal()
        for connection in self.open:
            connection.close()
        self.open.clear()

    def close(self) -> None:
        self.clean()
        self.links.close()
        self.sockets.close()
        for listener in self.listeners.values():
            listener.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ends]:
    ends = Ends(tmp_path_factory.mktemp("links"))
    yield ends
    ends.close()


@pytest.fixture
def ends(shared: Ends) -> Iterator[Ends]:
    yield shared
    shared.clean()


def address_of(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


def receive(source: socket.socket, count: int) -> bytes:
    parts = []
    while count:
        data = source.recv(min(count, 1 << 20))
        assert data, "the connection ended early"
        parts.append(data)
        count -= len(data)
    return b"".join(parts)


def is_silent(source: socket.socket, for_s: float = SILENCE_S) -> bool:
    return not select.select([source], [], [], for_s)[0]


def next_event(source: socket.socket) -> str:
    """Return the next data as text, "end" for EOF, or "reset" for a connection reset."""
    try:
        return source.recv(1 << 16).decode() or "end"
    except ConnectionResetError:
        return "reset"


def is_reset(dial: Callable[[], socket.socket]) -> bool:
    """Return whether the connection is reset while connecting or immediately afterwards."""
    try:
        with dial() as near:
            return next_event(near) == "reset"
    except ConnectionResetError:
        return True


def fill(target: socket.socket, most: int) -> int:
    """Send up to `most` bytes until the socket blocks, and return the number sent."""
    target.settimeout(SILENCE_S)
    sent, piece = 0, bytes(1 << 20)
    try:
        while sent < most:
            sent += target.send(piece)
    except TimeoutError:
        pass
    return sent


def test_healthy_link_forwards_data_intact_in_both_directions(ends: Ends) -> None:
    """Each side sends 8 MiB, and the other side receives exactly those bytes."""
    near, far = ends.dial()
    content = bytes(range(256)) * (32 << 10)
    for source, target in ((near, far), (far, near)):
        source.settimeout(SOON_S)
        sent = 0
        got = bytearray()
        source.setblocking(False)
        while len(got) < len(content):
            readable, writable, _ = select.select([target], [source] if sent < len(content) else [], [], SOON_S)
            if writable:
                sent += source.send(memoryview(content)[sent : sent + (1 << 18)])
            if readable:
                got += target.recv(1 << 20)
        source.setblocking(True)
        assert bytes(got) == content


def test_link_forwards_eof_and_reset(ends: Ends) -> None:
    """A shutdown arrives as EOF and leaves the other direction open. An aborted connection arrives as a reset."""
    near, far = ends.dial()
    near.sendall(b"last")
    near.shutdown(socket.SHUT_WR)
    assert receive(far, 4) == b"last"
    assert next_event(far) == "end"
    far.sendall(b"still")  # A half-closed connection still works in this direction.
    assert receive(near, 5) == b"still"

    near, far = ends.dial()
    near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    near.close()
    assert next_event(far) == "reset"


def test_connection_to_a_stopped_node_is_reset(ends: Ends) -> None:
    with ReservedPorts(2) as ports:
        listen, gone = (f"{ports.host}:{number}" for number in ports.numbers)
        ends.links.ask({"op": "add", "from": 1, "to": 9, "listen": listen, "target": gone})
        assert is_reset(lambda: socket.create_connection((ports.host, ports.numbers[0]), SOON_S))


def test_dropped_data_is_delivered_after_the_link_heals(ends: Ends) -> None:
    """Nothing arrives during the fault. The data and EOF arrive afterwards, as they would with TCP retransmission."""
    near, far = ends.dial()
    ends.links.both(1, 2).cut("drop")
    near.sendall(b"late")
    near.shutdown(socket.SHUT_WR)
    assert is_silent(far)
    ends.links.heal()
    assert receive(far, 4) == b"late"
    assert next_event(far) == "end"


def test_new_connection_waits_until_a_dropping_link_heals(ends: Ends) -> None:
    """Only the return direction drops packets. The listener still sees no connection until the link heals."""
    ends.links.between(2, 1).cut()  # The SYN-ACK would be lost.
    near = ends.dial_only(1, 2)
    near.sendall(b"x")
    assert is_silent(ends.listeners[2])
    ends.links.heal()
    far, _ = ends.listeners[2].accept()
    ends.open.append(far)
    assert receive(far, 1) == b"x"


def test_one_way_fault_applies_regardless_of_which_node_connected(ends: Ends) -> None:
    """Traffic from node 1 to node 2 is discarded on both nodes' connections. Traffic in the other direction arrives."""
    near, far = ends.dial(1, 2)
    three, four = ends.dial(2, 1)  # node 2 dialled; `four` is node 1's end
    ends.links.between(1, 2).cut("black_hole")
    far.sendall(b"back")
    three.sendall(b"back")
    assert receive(near, 4) == b"back"
    assert receive(four, 4) == b"back"
    near.sendall(b"forth")
    four.sendall(b"forth")
    assert is_silent(far)
    assert is_silent(three)


def test_healing_a_black_hole_resets_only_connections_that_lost_data(ends: Ends) -> None:
    """One connection sends during the fault and is reset afterwards. An idle connection keeps working."""
    near, far = ends.dial()
    other_near, other_far = ends.dial()
    ends.links.both(1, 2).cut("black_hole")
    near.sendall(bytes(4 << 20))  # The proxy accepts any amount.
    near.close()
    assert is_silent(far)  # Neither data nor EOF arrives.
    ends.links.heal()
    assert next_event(far) == "reset"
    other_near.sendall(b"fine")
    assert receive(other_far, 4) == b"fine"


def test_reset_fault_resets_existing_and_new_connections(ends: Ends) -> None:
    """A link is cut in reset mode. Both ends of an open connection are reset, as is a new connection, and dialing
    works again after healing.
    """
    near, far = ends.dial()
    ends.links.both(1, 2).cut("reset")
    assert next_event(near) == "reset"
    assert next_event(far) == "reset"
    assert is_reset(lambda: ends.dial_only(1, 2))
    ends.links.heal()
    ends.dial()


def test_clogged_link_blocks_the_sender_until_it_heals(ends: Ends) -> None:
    """The sender blocks while the other direction still works. After healing, all sent data arrives."""
    near, far = ends.dial()
    ends.links.between(1, 2).clog()
    most = 256 << 20
    sent = fill(near, most)
    assert sent < most
    assert is_silent(far)
    far.sendall(b"other way")
    assert receive(near, 9) == b"other way"
    ends.links.heal()
    assert receive(far, sent) == bytes(sent)


def test_delay_applies_to_one_direction_and_preserves_order(ends: Ends) -> None:
    """Jitter does not reorder bytes. A 60 s delay leaves the other direction unaffected, and healing releases the
    delayed data.
    """
    near, far = ends.dial()
    ends.links.between(1, 2).delay(60, jitter_ms=50)
    started_s = time.monotonic()
    for number in range(20):
        near.sendall(bytes([number]))
    assert receive(far, 20) == bytes(range(20))
    assert time.monotonic() - started_s >= 0.01
    ends.links.between(1, 2).delay(60_000)
    far.sendall(b"back")
    receive(near, 4)
    near.sendall(b"at once, when it heals")
    assert is_silent(far)
    ends.links.heal()
    receive(far, 22)


def test_delay_is_applied_exactly_once(ends: Ends) -> None:
    """With a 500 ms delay, every byte takes at least 500 ms, and at least one of 20 takes less than a second."""
    near, far = ends.dial()
    ends.links.between(1, 2).delay(500)
    for _ in range(20):  # A busy machine can slow down any single attempt.
        started_s = time.monotonic()
        near.sendall(b"x")
        receive(far, 1)
        took_s = time.monotonic() - started_s
        assert took_s >= 0.5
        if took_s < 1.0:
            return
    pytest.fail("every attempt took at least twice the delay")


def test_rate_limit_slows_the_transfer(ends: Ends) -> None:
    """At 1 MB/s, sending 300 kB takes at least 250 ms."""
    near, far = ends.dial()
    ends.links.between(1, 2).rate_limit(1e6)
    started_s = time.monotonic()
    near.sendall(bytes(300_000))
    receive(far, 300_000)
    assert time.monotonic() - started_s >= 0.25


def test_partial_loss_delays_data_and_total_loss_resets(ends: Ends) -> None:
    """At 50% loss, some byte waits for a 200 ms retransmission. At 100% loss, the connection is reset."""
    near, far = ends.dial()
    ends.links.between(1, 2).loss(0.5)
    for _ in range(40):  # Repeat until a packet is lost.
        started_s = time.monotonic()
        near.sendall(b"x")
        far.recv(1)
        if time.monotonic() - started_s >= 0.2:
            break
    else:
        pytest.fail("nothing was lost")
    ends.links.heal()
    near, far = ends.dial()
    ends.links.between(1, 2).loss(1.0)
    near.sendall(b"x")
    assert is_silent(far)
    ends.links.heal()  # Healing triggers the reset that was due after 0.2 + 0.4 + 0.8 + 1.6 + 3.2 s.
    assert next_event(far) == "reset"


def test_duplicate_fault_delivers_data_and_resets_the_sender(ends: Ends) -> None:
    """The receiver gets the data, but the sender sees a reset, which would make it send the data again."""
    near, far = ends.dial()
    ends.links.between(1, 2).duplicate(1.0)
    near.sendall(b"twice")
    assert receive(far, 5) == b"twice"
    assert next_event(near) == "reset"
    assert next_event(far) == "end"


def test_link_faults_combine_and_heal_together(ends: Ends) -> None:
    """A delay and a rate limit are set on one direction of a link. Its condition includes both, and `heal()` clears
    both.
    """
    link = ends.links.between(1, 2)
    link.delay(5)
    link.rate_limit(1e6)
    assert ends.links.condition((1, 2)) == Condition(delay_ms=5, bytes_per_s=1e6)
    assert set(ends.links.faulty) == {(1, 2)}
    ends.links.heal()
    assert not ends.links.faulty


def test_each_partition_type_cuts_the_expected_links(ends: Ends) -> None:
    """`isolate`, `one_way`, `bridge` and `partition` each affect exactly the expected directions among three nodes."""
    links = ends.links
    links.isolate(1)
    assert set(links.faulty) == {(1, 2), (2, 1), (1, 3), (3, 1)}
    links.heal()
    links.one_way(1)
    assert set(links.faulty) == {(1, 2), (1, 3)}
    links.heal()
    links.one_way(1, hears=False)
    assert set(links.faulty) == {(2, 1), (3, 1)}
    links.heal()
    links.bridge(1, 2)
    assert set(links.faulty) == {(1, 2), (2, 1)}
    links.heal()
    links.partition([1], [2, 3], mode="black_hole")
    assert set(links.faulty) == {(1, 2), (2, 1), (1, 3), (3, 1)}
    assert {condition.mode for condition in links.faulty.values()} == {"black_hole"}


def test_invalid_fault_requests_are_rejected(ends: Ends) -> None:
    """An invalid mode, probability, link, operation or key raises an error, and the proxy keeps responding."""
    with pytest.raises(ValueError, match=r"mode is 'cut'; expected one of clear, drop"):
        ends.links.between(1, 2).cut("cut")
    with pytest.raises(ValueError, match="loss is 2; expected a number from 0 to 1"):
        ends.links.between(1, 2).loss(2)
    with pytest.raises(ValueError, match="no link 1 -> 7"):
        ends.links.between(1, 7)
    with pytest.raises(ProcessError, match="op is 'melt'"):
        ends.links.ask({"op": "melt"})
    with pytest.raises(ProcessError, match=r"rejected set: ValueError: unknown lossy"):
        ends.links.ask({"op": "set", "conditions": [[1, 2, {"lossy": 1}]]})
    assert ends.links.counts()[1, 2].open >= 0


def test_counters_report_delivered_bytes_and_connections(ends: Ends) -> None:
    """One connection delivers five bytes. The link's counters grow by five bytes and one connection."""
    before = ends.links.counts()[1, 3]
    near, far = ends.dial(1, 3)
    near.sendall(b"12345")
    receive(far, 5)
    after = ends.links.counts()[1, 3]
    assert after.bytes - before.bytes == 5
    assert after.opened - before.opened == 1
    assert after.open == 1
