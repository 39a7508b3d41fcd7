"""Peer sockets: the opening handshake, framing, invalid input and keepalives.

A connection starts with a hello from the sender. The receiver responds with a verdict, which is empty on success.
"""

import asyncio
import random
import socket
import struct
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.buffers import ALIGNMENT, LARGE_BYTES, LARGE_OFFSET, PAGE_BYTES, address_of
from paramserver.consensus.transport.codec import encode
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import Channel, Envelope
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.sockets import reader as reader_module
from paramserver.consensus.transport.sockets import wire
from paramserver.consensus.transport.sockets.listener import UNKNOWN_MAX, InboundConnection
from paramserver.consensus.transport.sockets.reader import SMALL_FRAMES, FrameParser, FrameReader
from paramserver.consensus.transport.sockets.threads import LOOP_BYTES_MAX
from paramserver.consensus.transport.sockets.wire import Origin, PeerHello
from paramserver.consensus.transport.sockets.writer import SocketWriter
from tests.unit.consensus.transport.network import CLUSTER, FAST, Endpoint, MockIdentity, addresses, endpoints, until
from tests.unit.consensus.transport.sockets_helpers import append, heartbeat_envelope
from tests.unit.seeded import SEEDED

QUICK = replace(FAST, keepalive_ms=100, keepalive_timeout_ms=50)
"""Options that close a silent connection after 150 ms."""
PATIENT = replace(QUICK, keepalive_ms=2500)
"""A longer keepalive for tests that expect no timeout, because a busy machine may delay the reader thread."""


def uuid(node: int) -> bytes:
    return bytes([node]) * 16


GOOD = PeerHello(Channel.BULK, Origin(CLUSTER, 2, uuid(2), 1), 1, uuid(1))


def frame(*envelopes: Envelope) -> bytes:
    return b"".join(wire.frame_parts(*encode(envelopes)))


def prefix(kind: int, header: bytes, payload_bytes: int, *, magic: bytes = b"PF", reserved: int = 0) -> bytes:
    head = struct.pack("<2sBBII", magic, kind, reserved, len(header), payload_bytes)
    return head + struct.pack("<I", crc32c(header, crc32c(head))) + header


class Raw:
    """A client that writes raw bytes to a node's peer port."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def send_bytes(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def verdict(self) -> str:
        head = await self.reader.readexactly(wire.VERDICT_BYTES)
        return wire.decode_verdict(head, await self.reader.readexactly(wire.verdict_text_bytes(head)))

    async def ended(self) -> None:
        """Discard incoming bytes until the node closes the connection."""
        try:
            while await self.reader.read(4096):
                pass
        except ConnectionResetError:
            pass

    async def accepted(self, hello: PeerHello = GOOD) -> Raw:
        """Send a hello, and assert that the node accepts it."""
        await self.send_bytes(wire.encode_hello(hello))
        assert await self.verdict() == ""
        return self


@asynccontextmanager
async def raw_connection(end: Endpoint) -> AsyncIterator[Raw]:
    host = end.members[end.identity.node].rpartition(":")[0]
    reader, writer = await asyncio.open_connection(host, end.transport.introductions.peer_port)
    try:
        yield Raw(reader, writer)
    finally:
        writer.close()


@asynccontextmanager
async def single_node(options: TransportOptions = FAST) -> AsyncIterator[Endpoint]:
    """Start node 1, which knows node 2. Node 2 is not running."""
    end = Endpoint(MockIdentity(1, activated=True), addresses(2), options=options)
    end.identity.remember_peer(2, uuid(2))
    await end.start()
    try:
        yield end
    finally:
        await end.stop()


# --- opening --------------------------------------------------------------------------------------------------------


def invalid_hellos() -> Iterator[tuple[bytes, str, str]]:
    """Yield the test ID, bytes and expected error text of each invalid hello."""
    good = wire.encode_hello(GOOD)
    origin = GOOD.origin

    def with_crc(head: bytes) -> bytes:
        return head + struct.pack("<I", crc32c(head))

    yield "random", random.Random(1).randbytes(len(good)), "not a node of this build"
    yield "http", b"GET / HTTP/1.1\r\nHost: here\r\n\r\n".ljust(len(good)), "not a node of this build"
    yield "another version", with_crc(good[:4] + struct.pack("<H", 2) + good[6:-4]), "version 2, expected 1"
    yield "damaged", good[:-1] + bytes([good[-1] ^ 1]), "its CRC does not match"
    yield "no channel", with_crc(good[:6] + struct.pack("<H", 3) + good[8:-4]), "channel 3"
    for name, hello, expected_text in (
        ("another cluster", replace(GOOD, origin=replace(origin, cluster=b"x" * 16)), "cluster: "),
        ("itself", replace(GOOD, origin=replace(origin, node=1, node_uuid=uuid(1))), "this node"),
        ("stranger", replace(GOOD, origin=replace(origin, node=9)), "has not introduced itself"),
        ("another folder", replace(GOOD, origin=replace(origin, node_uuid=uuid(7))), "wiped"),
        ("an older life", replace(GOOD, origin=replace(origin, incarnation=6)), "last seen with incarnation 7"),
        ("for another node", replace(GOOD, origin=replace(origin, incarnation=7), to_node=3), "port forwarding"),
        ("for another folder", replace(GOOD, origin=replace(origin, incarnation=7), to_uuid=uuid(9)), "forwarding"),
    ):
        yield name, wire.encode_hello(hello), expected_text


@pytest.mark.parametrize(("data", "expected_text"), [pytest.param(*what, id=name) for name, *what in invalid_hellos()])
@pytest.mark.parametrize("channel", Channel)
def test_invalid_hello_is_rejected_with_reason(channel: Channel, data: bytes, expected_text: str) -> None:
    """The node reports the reason and closes the connection without delivering anything. A valid peer can still
    connect.
    """
    if data[:4] == wire.encode_hello(GOOD)[:4] and data[6] == GOOD.channel:
        head = data[:6] + struct.pack("<H", channel) + data[8:-4]
        crc_difference = struct.unpack("<I", data[-4:])[0] ^ crc32c(data[:-4])
        data = head + struct.pack("<I", crc32c(head) ^ crc_difference)

    async def main() -> None:
        async with single_node() as one:
            one.transport.introductions._lives[2] = (7, b"")
            async with raw_connection(one) as stranger:
                await stranger.send_bytes(data)
                assert expected_text in await stranger.verdict()
                await stranger.ended()
            assert one.transport.dropped["bad_frame"] + one.transport.dropped["frame_of_stranger"] == 1
            assert one.inbox.envelopes == []
            assert one.inbox.connections == []
            async with raw_connection(one) as peer:
                await peer.accepted(replace(GOOD, origin=replace(GOOD.origin, incarnation=7)))

    asyncio.run(main())


def test_connection_without_hello_times_out() -> None:
    """Silent connections take every slot for unidentified peers. All of them time out, and a further connection gets
    a slot and times out too.
    """

    async def main() -> None:
        async with single_node(replace(QUICK, introduce_ms=200)) as one, AsyncExitStack() as stack:
            waiting = [await stack.enter_async_context(raw_connection(one)) for _ in range(UNKNOWN_MAX)]
            await asyncio.gather(*(each.ended() for each in waiting))
            async with raw_connection(one) as more:
                await more.ended()
            assert one.transport.dropped["hello_late"] == UNKNOWN_MAX + 1, "timeouts must free their slots"

    asyncio.run(main())


def test_oldest_unidentified_connections_are_closed_above_limit() -> None:
    """Silent connections exceed the limit by five. The five oldest are closed and counted."""

    async def main() -> None:
        async with single_node(replace(FAST, introduce_ms=3_600_000)) as one, AsyncExitStack() as stack:
            silent = [await stack.enter_async_context(raw_connection(one)) for _ in range(UNKNOWN_MAX + 5)]
            for oldest in silent[:5]:
                await oldest.ended()
            assert one.transport.dropped["connections_full"] == 5

    asyncio.run(main())


def test_unidentified_connections_do_not_block_valid_peer() -> None:
    """Silent connections fill every slot. A valid peer evicts the oldest one and is accepted."""

    async def main() -> None:
        async with single_node() as one, AsyncExitStack() as stack:
            silent = [await stack.enter_async_context(raw_connection(one)) for _ in range(UNKNOWN_MAX)]
            async with raw_connection(one) as peer:
                await peer.accepted()
                await silent[0].ended()
                assert one.transport.dropped["connections_full"] == 1
                late = await stack.enter_async_context(raw_connection(one))
                await silent[-1].accepted(replace(GOOD, channel=Channel.CONTROL))
                await late.accepted(replace(GOOD, channel=Channel.CONTROL))

    asyncio.run(main())


def test_all_addresses_of_a_host_are_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host name resolves to two addresses, and the node listens only on the second. The peers still connect."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        real = loop.getaddrinfo

        async def both(host: str, port: int, **kinds: int) -> list[tuple[object, ...]]:
            (family, kind, protocol, name, _), *_ = await real(host, port, **kinds)
            return [(family, kind, protocol, name, (each, port)) for each in ("127.0.0.2", "127.0.0.1")]

        monkeypatch.setattr(loop, "getaddrinfo", both)
        async with endpoints(2) as (one, _):
            assert one.transport.dropped["bulk_broken"] == 0

    asyncio.run(main())


def test_hello_sent_byte_by_byte_is_accepted() -> None:
    """A peer sends its hello one byte at a time. The node accepts it and delivers the heartbeat that follows."""

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            for byte in wire.encode_hello(GOOD):
                await peer.send_bytes(bytes([byte]))
                await asyncio.sleep(0)
            assert await peer.verdict() == ""
            await peer.send_bytes(frame(heartbeat_envelope(1)))
            await until(lambda: one.inbox.rounds() == [1])

    asyncio.run(main())


class ConnectionRecorder:
    def __init__(self) -> None:
        self.opened: list[bool] = []

    def control_connection(self, node: int, *, incarnation: int, opened: bool) -> None:
        assert (node, incarnation) == (2, 1)
        self.opened.append(opened)


def test_new_control_connection_replaces_old_one() -> None:
    """The old connection may be half-open, so the node closes it and reports a reconnect. The bulk connection is
    unaffected.
    """

    async def main() -> None:
        async with (
            single_node() as one,
            raw_connection(one) as earlier,
            raw_connection(one) as later,
            raw_connection(one) as bulk,
        ):
            recorder = one.transport._listener.incoming = ConnectionRecorder()
            await earlier.accepted(replace(GOOD, channel=Channel.CONTROL))
            await bulk.accepted()
            await later.accepted(replace(GOOD, channel=Channel.CONTROL))
            await earlier.ended()
            assert recorder.opened == [True, False, True]
            for number, each in enumerate((later, bulk), start=1):
                await each.send_bytes(frame(heartbeat_envelope(number)))
                await until(lambda number=number: one.inbox.rounds()[-1:] == [number])

    asyncio.run(main())


# --- frames ---------------------------------------------------------------------------------------------------------

HEADER, _ = encode([heartbeat_envelope(1)])
BAD = {
    "random": random.Random(2).randbytes(5000),
    "another magic": prefix(wire.FRAME, HEADER, 0, magic=b"XX"),
    "reserved": prefix(wire.FRAME, HEADER, 0, reserved=1),
    "unknown kind": prefix(3, HEADER, 0),
    "no header": prefix(wire.FRAME, b"", 0),
    "a beat with a header": prefix(wire.BEAT, HEADER, 0),
    "a beat with payload": prefix(wire.BEAT, b"", 1),
    "a damaged beat": wire.beat()[:-1] + b"\x00",
    "too long": prefix(wire.FRAME, HEADER, FAST.message_bytes_max),
    "4 GiB": prefix(wire.FRAME, HEADER, 2**32 - 1),
    "a damaged header": frame(heartbeat_envelope(1))[:-1] + b"\xff",
    "not a Header": prefix(wire.FRAME, b"\xff" * 20, 0),
    "more payload than its header says": prefix(wire.FRAME, HEADER, 5) + b"extra",
    "less": prefix(wire.FRAME, encode([append(1, b"four")])[0], 3) + b"for",
}


@pytest.mark.parametrize("data", BAD.values(), ids=BAD)
@pytest.mark.parametrize("channel", Channel)
def test_invalid_frame_closes_only_its_connection(channel: Channel, data: bytes) -> None:
    """The preceding frame is still delivered, and the peer's other channel keeps working."""
    other = Channel.BULK if channel is Channel.CONTROL else Channel.CONTROL

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as other_connection:
            await other_connection.accepted(replace(GOOD, channel=other))
            async with raw_connection(one) as peer:
                await peer.accepted(replace(GOOD, channel=channel))
                await peer.send_bytes(frame(heartbeat_envelope(1)) + data)
                await peer.ended()
            assert one.transport.dropped["bad_frame"] == 1
            assert one.inbox.rounds() == [1]
            await other_connection.send_bytes(frame(heartbeat_envelope(2)))
            await until(lambda: one.inbox.rounds() == [1, 2])

    asyncio.run(main())


def test_frame_length_is_validated_before_allocation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Frames that declare an oversized payload, up to 4 GiB, are rejected without allocating a buffer for them."""
    allocated: list[int] = []
    real = reader_module.payload_buffer

    def noted(size: int, header_bytes: int) -> memoryview:
        allocated.append(size)
        return real(size, header_bytes)

    monkeypatch.setattr(reader_module, "payload_buffer", noted)

    async def main() -> None:
        async with single_node() as one:
            for data in (BAD["too long"], BAD["4 GiB"]):
                async with raw_connection(one) as peer:
                    await peer.accepted()
                    await peer.send_bytes(data)
                    await peer.ended()
            async with raw_connection(one) as peer:
                await peer.accepted()
                await peer.send_bytes(frame(append(1, b"valid")))
                await until(lambda: len(one.inbox.envelopes) == 1)
            assert allocated == [len(b"valid")]

    asyncio.run(main())


@pytest.mark.parametrize(("size", "unit", "offset"), [(4096, ALIGNMENT, 0), (LARGE_BYTES, PAGE_BYTES, LARGE_OFFSET)])
def test_received_payload_is_aligned(size: int, unit: int, offset: int) -> None:
    """Whatever the header's length, payloads are aligned for updates, and large ones also for the log's direct I/O."""

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            sent = [append(10**power, bytes(size)) for power in range(12)]
            await peer.send_bytes(b"".join(frame(each) for each in sent))
            await until(lambda: len(one.inbox.envelopes) == len(sent))
            held = [envelope.message.entries[0].payload for _, envelope in one.inbox.envelopes]
            assert {address_of(payload) % unit for payload in held} == {offset}
        assert len({len(encode([each])[0]) for each in sent}) > 1

    asyncio.run(main())


@pytest.mark.parametrize("channel", Channel)
def test_pending_small_frames_are_read_in_one_loop_iteration(channel: Channel, monkeypatch: pytest.MonkeyPatch) -> None:
    """One read callback handles a complete frame, or several. A heartbeat therefore waits only once for a busy loop."""
    turns: list[bool] = []
    receive = FrameReader._receive

    def counted(self: FrameReader) -> None:
        receive(self)  # A read that finds nothing raises, and is not counted.
        turns.append(True)

    monkeypatch.setattr(FrameReader, "_receive", counted)

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted(replace(GOOD, channel=channel))
            for round_ in (1, 2, 3):
                await peer.send_bytes(frame(heartbeat_envelope(round_)))
                await until(lambda round_=round_: one.inbox.rounds() == list(range(1, round_ + 1)))
            assert sum(turns) == 3
            await peer.send_bytes(
                frame(heartbeat_envelope(4)) + frame(heartbeat_envelope(5)) + wire.beat() + frame(heartbeat_envelope(6))
            )
            await until(lambda: one.inbox.rounds() == list(range(1, 7)))
            assert sum(turns) == 4

    asyncio.run(main())


@pytest.fixture
def on_loop(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each frame that is received, whether the event loop decoded it."""
    decode, seen = FrameParser._decode, []

    def noted(self: FrameParser, frame: memoryview, payload_at: int) -> None:
        seen.append(threading.current_thread() is threading.main_thread())
        decode(self, frame, payload_at)

    monkeypatch.setattr(FrameParser, "_decode", noted)
    return seen


def test_thread_reads_large_frames_and_returns_the_connection(on_loop: list[bool]) -> None:
    """Large frames alternate with series of small ones. Each passes the connection to the thread and back, in order."""
    sizes = [100, LOOP_BYTES_MAX, *[100] * SMALL_FRAMES, 100] * 3

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            sent = [append(index, bytes(size)) for index, size in enumerate(sizes, start=1)]
            for count, envelope in enumerate(sent, start=1):
                await peer.send_bytes(frame(envelope))
                await until(lambda count=count: len(one.inbox.envelopes) == count)
            assert [envelope for _, envelope in one.inbox.envelopes] == sent
            assert on_loop == [True, False, *[False] * SMALL_FRAMES, True] * 3

    asyncio.run(main())


def test_thread_reads_a_frame_that_arrives_slowly(on_loop: list[bool]) -> None:
    """The loop is not woken for every packet of a low-bandwidth link."""
    data = frame(append(1, bytes(20_000)))

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            reader = one.transport._listener._peers[2, Channel.BULK]._reader
            for at in range(0, len(data), 1000):
                reader.quiet_checks = 1
                await peer.send_bytes(data[at : at + 1000])
                await until(lambda: not reader.quiet_checks or not reader._watching)
            await until(lambda: len(one.inbox.envelopes) == 1)
            assert on_loop == [False]

    asyncio.run(main())


def test_invalid_frame_after_a_large_one_closes_the_connection() -> None:
    """The thread finds the invalid frame. The messages before it are delivered, and the one after it is not."""

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            before = frame(append(1, bytes(LOOP_BYTES_MAX))) + frame(heartbeat_envelope(1))
            await peer.send_bytes(before + BAD["a damaged header"] + frame(heartbeat_envelope(2)))
            await peer.ended()
            await until(lambda: one.transport.dropped["bad_frame"] == 1)
            assert (len(one.inbox.envelopes), one.inbox.rounds()) == (2, [1])

    asyncio.run(main())


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("channel", Channel)
def test_frames_are_reassembled_from_arbitrary_fragments(channel: Channel, seed: int) -> None:
    """A stream of frames and keepalives is split at random points. All messages arrive intact and in order."""
    rng = random.Random(seed)
    sizes = (0, 1, 100, wire.JOIN_BYTES - 1, wire.JOIN_BYTES, 70_000, 3 << 20)
    sent = [
        heartbeat_envelope(0),
        *(append(10 * at, *(rng.randbytes(rng.choice(sizes)) for _ in range(3))) for at in range(1, 6)),
    ]
    data = b"".join(frame(envelope) + (wire.beat() if rng.random() < 0.5 else b"") for envelope in sent)

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted(replace(GOOD, channel=channel))
            at = 0
            while at < len(data):
                size = rng.choice((1, 15, 16, 17, 1000, 65536, 1 << 20))
                await peer.send_bytes(data[at : at + size])
                at += size
                if rng.random() < 0.2:
                    await asyncio.sleep(0)
            await until(lambda: len(one.inbox.envelopes) == len(sent))
            assert [envelope for _, envelope in one.inbox.envelopes] == sent
            assert one.transport.dropped.total() == 0

    asyncio.run(main())


def test_payloads_from_one_byte_to_20_mib_arrive_intact() -> None:
    """Seven appends of very different sizes and one with 193 entries are sent together. All arrive unchanged and in
    order.
    """
    rng = random.Random(3)
    payloads = [rng.randbytes(size) for size in (1, 1000, 16_384, 300_000, 5 << 20, 20 << 20, 7)]
    many = [rng.randbytes(20_000) for _ in range(3 * 64 + 1)]
    sent = [*(append(at, payload) for at, payload in enumerate(payloads, start=1)), append(100, *many)]

    async def main() -> None:
        async with endpoints(2) as (one, two):
            two.transport.send(1, Channel.BULK, sent)
            await until(lambda: len(one.inbox.envelopes) == len(sent), seconds=10)
            assert [envelope for _, envelope in one.inbox.envelopes] == sent
            assert two.transport.dropped.total() == 0

    asyncio.run(main())


def test_each_frame_gets_its_own_read_only_buffer() -> None:
    """A later frame cannot overwrite a payload that the receiver still holds (R6 immutable-buffers)."""
    first, second = bytes(100_000), b"\x01" * 100_000

    async def main() -> None:
        async with endpoints(2) as (one, two):
            for number, payload in enumerate((first, second), start=1):
                two.transport.send(1, Channel.BULK, [append(number, payload)])
                await until(lambda number=number: len(one.inbox.envelopes) == number)
            held = [envelope.message.entries[0].payload for _, envelope in one.inbox.envelopes]
            assert all(isinstance(payload, memoryview) and payload.readonly for payload in held)
            assert held[0].obj is not held[1].obj
            assert held == [first, second]

    asyncio.run(main())


def test_large_payloads_are_sent_without_copying() -> None:
    large, small = bytearray(wire.JOIN_BYTES), b"small"
    parts = wire.frame_parts(b"header", [small, small, large, memoryview(large), small])
    assert [part.obj is large for part in parts] == [False, True, True, False]
    assert b"".join(parts)[wire.PREFIX_BYTES :] == b"header" + small + small + large + large + small


def test_corrupt_payload_is_dropped_without_closing_connection() -> None:
    """The second of two appends in a frame has a corrupt byte. Only that append is dropped; the first and a later
    heartbeat arrive.
    """

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            await peer.send_bytes(
                frame(append(1, b"whole"), append(2, b"other"))[:-1] + b"!" + frame(heartbeat_envelope(3))
            )
            await until(lambda: one.inbox.rounds() == [3])
            assert one.inbox.envelopes[0][1] == append(1, b"whole")
            assert len(one.inbox.envelopes) == 2
            assert +one.transport.dropped == {"payload_damaged": 1}

    asyncio.run(main())


def test_broken_socket_stays_open_until_sender_is_closed() -> None:
    """If the thread closed the socket early, a new connection could reuse its descriptor while the event loop still
    had it registered.
    """

    async def main() -> None:
        here, there = socket.socketpair()
        there.close()
        broken = asyncio.Event()
        sender, earlier = SocketWriter(here, room=lambda: None, broken=broken.set), set(threading.enumerate())
        sender.send([memoryview(b"a frame")])
        (thread,) = set(threading.enumerate()) - earlier
        await broken.wait()
        await asyncio.to_thread(thread.join, 0.1)
        assert here.fileno() >= 0
        sender.close()
        await asyncio.to_thread(thread.join, 10)
        assert here.fileno() < 0

    asyncio.run(main())


def test_connection_is_closed_after_sender_is_replaced() -> None:
    """The peer's UUID changes after the handshake. The next frame on the old connection is dropped."""

    async def main() -> None:
        async with single_node() as one, raw_connection(one) as peer:
            await peer.accepted()
            one.identity.replace_peer(2, uuid(8))
            await peer.send_bytes(frame(heartbeat_envelope(1)))
            await peer.ended()
            assert one.inbox.rounds() == []
            assert one.transport.dropped["frame_of_stranger"] == 1

    asyncio.run(main())


# --- keepalives -----------------------------------------------------------------------------------------------------


def test_keepalives_keep_idle_connection_open() -> None:
    """Two nodes stay idle beyond the keepalive limit. Neither reports a closed or broken connection."""

    async def main() -> None:
        members = addresses(2)
        both = [Endpoint(MockIdentity(node), members, options=PATIENT) for node in members]
        for end in both:
            await end.start()
        try:
            await until(lambda: all(end.inbox.connections == [(3 - end.identity.node, False)] for end in both))
            for _ in range(PATIENT.quiet_checks_max + 10):  # Stay idle beyond the keepalive limit.
                await asyncio.sleep(PATIENT.keepalive_timeout_ms / 1000)
            assert all(end.inbox.connections == [(3 - end.identity.node, False)] for end in both)
            assert all(end.transport.dropped["bulk_broken"] == 0 for end in both)
        finally:
            for end in both:
                await end.stop()

    asyncio.run(main())


@pytest.mark.parametrize("channel", Channel)
def test_connection_is_closed_when_peer_goes_silent(channel: Channel) -> None:
    """A peer stops one byte before the end of a frame. The node closes the connection after the keepalive interval."""

    async def main() -> None:
        async with single_node(QUICK) as one, raw_connection(one) as peer:
            began = asyncio.get_running_loop().time()
            await peer.accepted(replace(GOOD, channel=channel))
            await peer.send_bytes(frame(heartbeat_envelope(1))[:-1])
            await peer.ended()
            assert asyncio.get_running_loop().time() - began > QUICK.keepalive_ms / 1000 - 0.02
            assert one.transport.dropped["connection_silent"] == 1

    asyncio.run(main())


def test_slow_transfer_does_not_trigger_keepalive_timeout() -> None:
    """A frame arrives in small pieces over a period longer than the keepalive limit, and is still delivered."""
    data = frame(append(1, bytes(400_000)))

    async def main() -> None:
        async with single_node(PATIENT) as one, raw_connection(one) as peer:
            await peer.accepted()
            for at in range(60):  # These pieces are too small to wake the reader.
                await peer.send_bytes(data[500 * at : 500 * (at + 1)])
                await asyncio.sleep(PATIENT.keepalive_timeout_ms / 1000)
            await peer.send_bytes(data[30_000:])
            await until(lambda: one.inbox.envelopes == [(2, append(1, bytes(400_000)))])
            assert one.transport.dropped["connection_silent"] == 0

    asyncio.run(main())


def black_hole(monkeypatch: pytest.MonkeyPatch, is_silent: Callable[[InboundConnection], bool]) -> None:
    """Make the inbound connections that match `is_silent` stop reading and stop sending keepalives."""
    real = InboundConnection._watch

    def watch(self: InboundConnection) -> None:
        if self._hello is None or not is_silent(self):
            real(self)
        else:
            self._reader._unwatch()

    monkeypatch.setattr(InboundConnection, "_watch", watch)


def test_sender_detects_silent_receiver(monkeypatch: pytest.MonkeyPatch) -> None:
    """The receiver stops reading and responding. The sender reports a disconnect although its send buffer is full."""
    black_hole(monkeypatch, lambda connection: connection._hello.to_node == 2)

    async def main() -> None:
        members = addresses(2)
        one, two = [Endpoint(MockIdentity(node), members, options=QUICK) for node in members]
        await one.start()
        await two.start()
        try:
            await until(lambda: one.inbox.connections[:1] == [(2, False)])
            payload = bytes(1 << 20)
            one.transport.send(2, Channel.BULK, [append(at, payload) for at in range(1, 40)])  # Fill the buffers.
            await until(lambda: one.inbox.connections[1:2] == [(2, True)])
            assert one.transport.dropped["connection_silent"] >= 1
        finally:
            await one.stop()
            await two.stop()

    asyncio.run(main())


# --- wire format ----------------------------------------------------------------------------------------------------


def test_hello_and_verdict_round_trip() -> None:
    """Both decode to their input, except that a long reason is truncated. A malformed verdict raises BadFrame."""
    for channel in Channel:
        hello = replace(GOOD, channel=channel)
        assert wire.decode_hello(wire.encode_hello(hello)) == hello
    for refusal in ("", "why", "é" * 2000):
        data = wire.encode_verdict(refusal)
        head, text = data[: wire.VERDICT_BYTES], data[wire.VERDICT_BYTES :]
        assert wire.verdict_text_bytes(head) == len(text) <= wire.REFUSAL_BYTES_MAX
        assert wire.decode_verdict(head, text) == refusal[: wire.REFUSAL_BYTES_MAX // 2 if len(refusal) > 3 else None]
        with pytest.raises(BadFrame):
            wire.decode_verdict(head, text + b"x")
    with pytest.raises(BadFrame, match="not the peer port"):
        wire.verdict_text_bytes(b"HTTP/1.1 400 Bad".ljust(wire.VERDICT_BYTES))


@settings(SEEDED, max_examples=200)
@given(st.binary(min_size=wire.HELLO_BYTES, max_size=wire.HELLO_BYTES), st.integers(0, 8 * wire.HELLO_BYTES - 1))
def test_corrupt_hello_or_frame_header_is_rejected(data: bytes, bit: int) -> None:
    """Random bytes, a flipped bit and an out-of-range incarnation each raise BadFrame."""
    corrupted = bytearray(wire.encode_hello(GOOD))
    corrupted[bit // 8] ^= 1 << bit % 8
    for hello in (data, bytes(corrupted)):
        with pytest.raises(BadFrame):
            wire.decode_hello(hello)
    with pytest.raises(BadFrame, match="incarnation"):
        wire.decode_hello(wire.encode_hello(replace(GOOD, origin=replace(GOOD.origin, incarnation=2**64 - 1))))
    corrupted = bytearray(frame(heartbeat_envelope(1)))
    corrupted[bit // 8 % len(corrupted)] ^= 1 << bit % 8
    with pytest.raises(BadFrame):
        read(bytes(corrupted))


def read(data: bytes) -> None:
    payload_at, _ = wire.decode_prefix(data, bytes_max=1 << 20)
    wire.header_of(data, payload_at)


@pytest.mark.parametrize("turns", range(4))
def test_link_close_does_not_hang_when_racing_with_reconnect(turns: int) -> None:
    """The peer connects just as the link is closed. `asyncio.wait_for` once lost the cancellation here and blocked
    shutdown.
    """

    async def main() -> None:
        async with single_node(replace(FAST, reconnect_ms_min=60_000, reconnect_ms_max=60_000)) as one:
            link = one.transport._links[2]
            link.peer_connected()
            await until(lambda: not link._sign_of_life.is_set())
            await until(lambda: bool(link._sign_of_life._waiters))  # Between two attempts.
            link.peer_connected()
            for _ in range(turns):
                await asyncio.sleep(0)
            async with asyncio.timeout(30):
                await link.close()

    asyncio.run(main())
