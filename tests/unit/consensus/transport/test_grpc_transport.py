"""The node transport on loopback: ordered delivery, reconnection and introductions.

An introduction is the gRPC handshake in which two nodes check each other's identity and features.
"""

import asyncio
import socket
import threading
from collections.abc import Sequence

import grpc
import grpc.aio
import pytest
from crc32c import crc32c

from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind, Heartbeat, Payload
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.transport.codec import encode
from paramserver.consensus.transport.errors import IntroductionRefused
from paramserver.consensus.transport.grpc.introduction import PROTOCOL, Introductions, Objection
from paramserver.consensus.transport.grpc.service import SERVICE
from paramserver.consensus.transport.interface import Channel, Envelope
from paramserver.consensus.transport.sockets import sender
from paramserver.consensus.transport.sockets.listener import FrameListener, InboundConnection
from paramserver.consensus.transport.sockets.reader import FrameReader
from paramserver.consensus.transport.sockets.wire import PeerHello
from paramserver.consensus.v1 import consensus_pb2 as pb
from paramserver.net.channels import open_async_channel
from tests.unit.consensus.transport.network import CLUSTER, Endpoint, MockIdentity, addresses, endpoints, until


def heartbeat_envelope(round_: int, to: int = 2) -> Envelope:
    return Envelope(1, Heartbeat(sender=1, to=to, term=1, incarnation=1, commit=0, round=round_))


PAYLOAD = bytes(1 << 20)
PAYLOAD_CRC = crc32c(PAYLOAD)


def append(index: int) -> Envelope:
    entry = Entry(1, index, EntryKind.NORMAL, PAYLOAD, PAYLOAD_CRC)
    return Envelope(
        1,
        AppendRequest(
            sender=1,
            to=2,
            term=1,
            incarnation=1,
            previous_index=index - 1,
            previous_term=1,
            commit=0,
            entries=(entry,),
        ),
    )


def test_messages_arrive_in_order_on_both_channels() -> None:
    """Node 1 sends 500 heartbeats on the control channel and five appends on the bulk channel. Node 2 receives each
    sequence in order.
    """

    async def main() -> None:
        async with endpoints(2) as (one, two):
            for number in range(500):
                one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(number)])
            for number in range(1, 6):
                one.transport.send(2, Channel.BULK, [append(number)])
            await until(lambda: len(two.inbox.envelopes) == 505)
            assert two.inbox.rounds() == list(range(500))
            entries = [e.message for _, e in two.inbox.envelopes if isinstance(e.message, AppendRequest)]
            assert [message.entries[0].index for message in entries] == [1, 2, 3, 4, 5]
            assert entries[0].entries[0].payload == PAYLOAD
            assert {node for node, _ in two.inbox.envelopes} == {1}

    asyncio.run(main())


def test_burst_of_messages_is_batched_into_few_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two hundred heartbeats that are sent together arrive in fewer than 20 frames."""
    frames: list[int] = []
    monkeypatch.setattr(sender, "BURST_S", 3600.0)  # A busy machine could pause between the messages.
    monkeypatch.setattr(
        "paramserver.consensus.transport.sockets.sender.encode",
        lambda envelopes: frames.append(len(envelopes)) or encode(envelopes),
    )

    async def main() -> None:
        async with endpoints(2) as (one, two):
            frames.clear()
            for number in range(200):
                one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(number)])
            await until(lambda: len(two.inbox.envelopes) == 200)
            assert len(frames) < 20, "only a message to an idle connection is sent alone"

    asyncio.run(main())


def test_messages_stay_ordered_after_partial_socket_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The socket accepts only five bytes of each frame that the event loop writes. Later messages do not overtake the
    rest.
    """
    sendmsg, shortened = socket.socket.sendmsg, []

    def partial_write(connection: socket.socket, parts: list[memoryview], ancillary=(), flags: int = 0) -> int:
        if flags & socket.MSG_DONTWAIT:
            shortened.append(parts := [parts[0][:5]])
        return sendmsg(connection, parts, ancillary, flags)

    monkeypatch.setattr(socket.socket, "sendmsg", partial_write)
    monkeypatch.setattr(sender, "BURST_S", 0.0)

    async def main() -> None:
        async with endpoints(2) as (one, two):
            for first in range(0, 30, 3):
                for number in range(first, first + 3):
                    one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(number)])
                await until(lambda first=first: two.inbox.rounds() == list(range(first + 3)))  # type: ignore[misc]
            assert shortened

    asyncio.run(main())


def test_send_to_unknown_or_disconnected_peer_is_dropped_and_counted() -> None:
    """Heartbeats are sent to a member that is not running and to a node that is not a member. Each drop is counted
    under its own reason.
    """

    async def main() -> None:
        members = addresses(2)
        one = Endpoint(MockIdentity(1), members)
        await one.start()
        try:
            one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(1)])
            one.transport.send(9, Channel.CONTROL, [heartbeat_envelope(1)])
            assert one.transport.dropped["peer_not_connected"] == 1
            assert one.transport.dropped["no_such_peer"] == 1
        finally:
            await one.stop()

    asyncio.run(main())


# --- connections ----------------------------------------------------------------------------------------------------


def test_peer_disconnect_and_reconnect_are_reported() -> None:
    """A stopped peer is reported without a keepalive timeout. After it restarts, messages reach it again."""

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await until(lambda: one.inbox.connections == [(2, False)])
            await two.abort()
            await until(lambda: one.inbox.connections[-1] == (2, True))
            assert one.transport.dropped["connection_silent"] == 0, "detected only by the keepalive timeout"
            again = Endpoint(two.identity, two.members, incarnation=2)
            await again.start()
            try:
                await until(lambda: one.inbox.connections == [(2, False), (2, True), (2, False)])
                one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(7)])
                await until(lambda: again.inbox.rounds() == [7])
            finally:
                await again.stop()

    asyncio.run(main())


def test_new_peer_incarnation_is_reported_as_reconnect() -> None:
    """A connection from a newer incarnation is reported as closed, then open. A late close of the old one is
    ignored.
    """

    async def main() -> None:
        async with endpoints(2) as (one, _):
            one.transport.control_connection(2, incarnation=5, opened=True)
            assert one.inbox.connections == [(2, False), (2, True), (2, False)]
            one.transport.control_connection(2, incarnation=1, opened=False)
            assert one.inbox.connections == [(2, False), (2, True), (2, False)]

    asyncio.run(main())


def test_heartbeats_do_not_wait_behind_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer stops reading bulk traffic until the send queue overflows. All heartbeats still arrive
    (bug: control_over_bulk).
    """
    real, over = FrameReader._receive_blocking, threading.Event()

    def frame(reader: FrameReader) -> None:
        over.wait()
        real(reader)

    monkeypatch.setattr(FrameReader, "_receive_blocking", frame)

    async def main() -> None:
        async with endpoints(2) as (one, two):
            for number in range(1, 100):
                one.transport.send(2, Channel.BULK, [append(number)])
            for number in range(50):
                one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(number)])
            try:
                await until(lambda: two.inbox.rounds() == list(range(50)), seconds=5)
            finally:
                over.set()
            assert one.transport.dropped["send_queue_full"] > 0
            assert one.inbox.connections == [(2, False)]

    asyncio.run(main())


def test_bulk_connection_reconnects_without_reporting_peer_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bulk connection is closed after its handshake. An append still arrives, and no disconnection is reported."""
    real = FrameListener.identified
    broken: list[int] = []

    def once(self: FrameListener, hello: PeerHello, connection: InboundConnection) -> None:
        real(self, hello, connection)
        if hello.channel is Channel.BULK and not broken:
            broken.append(1)
            connection.close()

    monkeypatch.setattr(FrameListener, "identified", once)

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await until(lambda: one.transport.dropped["bulk_broken"] + two.transport.dropped["bulk_broken"] > 0)
            one.transport.send(2, Channel.BULK, [append(1)])
            await until(lambda: one.transport.dropped["connection_lost"] + len(two.inbox.envelopes) == 1)
            one.transport.send(2, Channel.BULK, [append(2)])
            await until(lambda: len(two.inbox.envelopes) >= 1)
            assert one.inbox.connections == [(2, False)]

    asyncio.run(main())


def test_bulk_link_recovers_from_exception_and_logs_it_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The encoder raises twice. The link reconnects each time, delivers the third message, and logs one traceback."""
    real, calls = sender.encode, []

    def broken(envelopes: Sequence[Envelope]) -> tuple[bytes, list[Payload]]:
        if any(isinstance(envelope.message, AppendRequest) for envelope in envelopes):
            calls.append(1)
            if len(calls) < 3:
                raise RuntimeError("a defect")
        return real(envelopes)

    monkeypatch.setattr(sender, "encode", broken)

    async def main() -> None:
        async with endpoints(2) as (one, two):
            for number in range(1, 4):
                await until(lambda number=number: one.transport.dropped["bulk_broken"] == number - 1)  # type: ignore[misc]
                one.transport.send(2, Channel.BULK, [append(number)])
                await until(lambda number=number: len(calls) == number)  # type: ignore[misc]
            await until(lambda: len(two.inbox.envelopes) == 1)
            assert one.transport.dropped["link_failed"] == 2
            assert one.inbox.connections == [(2, False)]

    asyncio.run(main())
    logged = [record for record in caplog.records if "RuntimeError: a defect" in record.getMessage()]
    assert [record.getMessage() for record in logged] == ["the bulk link to node 2: RuntimeError: a defect"]
    assert logged[0].exc_info is not None


# --- introductions (I2 node-identity) -------------------------------------------------------------------------------


def test_new_node_waits_for_all_members_and_reports_missing_ones() -> None:
    """Two new nodes report that they are waiting for node 3. All three are activated once it starts."""

    async def main() -> None:
        members = addresses(3)
        started = [Endpoint(MockIdentity(node), members) for node in (1, 2)]
        for end in started:
            await end.start()
        introduced = [asyncio.create_task(end.transport.introductions.introduced()) for end in started]
        try:
            await until(lambda: all(end.transport.introductions.missing() == [3] for end in started))
            assert not any(task.done() for task in introduced)
            assert not started[0].identity.activated
            third = Endpoint(MockIdentity(3), members)
            started.append(third)
            await third.start()
            introduced.append(asyncio.create_task(third.transport.introductions.introduced()))
            await asyncio.wait_for(asyncio.gather(*introduced), 30)
            assert all(end.identity.activated for end in started)
            assert third.identity.peers == {1: bytes([1]) * 16, 2: bytes([2]) * 16}
        finally:
            for task in introduced:
                task.cancel()
            for end in started:
                await end.stop()

    asyncio.run(main())


def test_durability_mismatch_warns_but_allows_connection(caplog: pytest.LogCaptureFixture) -> None:
    """Durability can be changed one node at a time. Each node warns once, and the mismatch clears when the settings
    agree.
    """

    async def main() -> None:
        members = addresses(2)
        one = Endpoint(MockIdentity(1), members, durability="fsync")
        two = Endpoint(MockIdentity(2), members, durability="replicated")
        await one.start()
        try:
            await two.start()
            await until(lambda: one.transport.connected == {2} and two.transport.connected == {1})
            assert one.transport.introductions.differing == {2: "replicated"}
            assert two.transport.introductions.differing == {1: "fsync"}
            await two.stop()
            again = Endpoint(two.identity, members, incarnation=2, durability="fsync")
            await again.start()
            try:
                await until(lambda: one.transport.connected == {2} and again.transport.connected == {1})
                assert one.transport.introductions.differing == again.transport.introductions.differing == {}
            finally:
                await again.stop()
        finally:
            await one.stop()

    asyncio.run(main())
    logged = sorted(record.getMessage().partition(":")[0] for record in caplog.records if record.levelname == "WARNING")
    assert logged == [
        "node 1 runs with --durability fsync, node 2 with replicated",
        "node 2 runs with --durability replicated, node 1 with fsync",
    ]


def test_activated_node_does_not_wait_for_peers() -> None:
    async def main() -> None:
        one = Endpoint(MockIdentity(1, activated=True), addresses(3))
        await asyncio.wait_for(one.transport.introductions.introduced(), 30)
        await one.transport.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("stranger", "kernel", "expected_text"),
    [
        (MockIdentity(2, uuid=b"w" * 16), b"", "wiped or replaced"),
        (MockIdentity(2, cluster=b"another cluster!"), b"", "member list, token and number of groups"),
        (MockIdentity(2), b"other bits", "not bit-identical to node 1's (adam: "),
        (MockIdentity(2, uuid=bytes([1]) * 16), b"", "copy of this node's data directory"),
    ],
    ids=["wiped", "another cluster", "other arithmetic", "copied"],
)
def test_incompatible_node_is_rejected_with_reason(stranger: MockIdentity, kernel: bytes, expected_text: str) -> None:
    """A node with a wiped or copied directory, another cluster ID or different optimizer results gets a one-line
    error.
    """

    async def main() -> None:
        members = addresses(2)
        identity = MockIdentity(1, activated=True)
        if expected_text == "wiped or replaced":
            identity.peers[2] = bytes([2]) * 16
        one = Endpoint(identity, members, known_answers={"sgd": b"sound", "adam": b"these bits"})
        two = Endpoint(stranger, members, known_answers={"sgd": b"sound", "adam": kernel or b"these bits"})
        await one.start()
        await two.start()
        try:
            with pytest.raises(IntroductionRefused) as caught:
                await asyncio.wait_for(two.transport.introductions.introduced(), 30)
            assert expected_text in str(caught.value)
            assert "\n" not in str(caught.value)
            assert not stranger.activated
            assert one.inbox.connections == []
            await until(lambda: one.transport.dropped["introduction_refused"] > 0)
        finally:
            await one.stop()
            await two.stop()

    asyncio.run(main())


def test_nodes_with_different_feature_sets_can_connect() -> None:
    """Nodes compare only the features that both support, which allows a rolling upgrade."""

    async def main() -> None:
        members = addresses(3)
        newer = Endpoint(MockIdentity(1), members, known_answers={"adam": b"same", "later": b"new"})
        older = Endpoint(MockIdentity(2), members, known_answers={"adam": b"same"})
        await newer.start()
        await older.start()
        try:
            await until(lambda: newer.transport.connected == {2} and older.transport.connected == {1})
            assert newer.transport.introductions.features_of(2) == {"adam"}
            assert older.transport.introductions.features_of(1) == {"adam"}
            assert newer.transport.introductions.features_of(3) is None
        finally:
            await older.stop()
            await newer.stop()

    asyncio.run(main())


def test_the_features_of_a_dead_peer_survive_a_restart() -> None:
    async def main() -> None:
        members, identity = addresses(3), MockIdentity(1)
        answers = {"adam": b"same", "later": b"new", "used": b"too"}
        one = Endpoint(identity, members, known_answers=answers)
        two = Endpoint(MockIdentity(2), members, known_answers={"adam": b"same", "used": b"too"})
        await one.start()
        await two.start()
        try:
            await until(lambda: 2 in identity.features)
        finally:
            await two.stop()
            await one.stop()
        restarted = Introductions(identity, incarnation=2, members=members, known_answers=answers)
        assert [restarted.features_of(node) for node in (2, 3)] == [{"adam", "used"}, None]

    asyncio.run(main())


def test_node_without_feature_in_use_is_rejected() -> None:
    """An older build could not apply the log correctly, so the nodes do not connect and both report the rejection."""

    async def main() -> None:
        members = addresses(2)
        newer = Endpoint(MockIdentity(1), members, known_answers={"adam": b"same", "later": b"new"})
        older = Endpoint(MockIdentity(2), members, known_answers={"adam": b"same"})
        newer.transport.introductions.in_use = lambda: {"later"}
        await newer.start()
        await older.start()
        try:
            refusals = newer.transport.introductions.refusals
            await until(
                lambda: "node 2 does not support later, which models in this cluster use" in refusals.get(2, "")
            )
            await until(lambda: "node 1 rejects this node" in older.transport.introductions.refusals.get(1, ""))
            assert newer.transport.connected == older.transport.connected == frozenset()
            assert older.inbox.connections == []
        finally:
            await older.stop()
            await newer.stop()

    asyncio.run(main())


# --- outdated data directories --------------------------------------------------------------------------------------


@pytest.mark.parametrize("shown", [4, 5], ids=["an older incarnation", "the same one in another process"])
def test_rolled_back_data_directory_is_rejected(shown: int) -> None:
    """Every start increments the incarnation, so a repeated or lower one indicates an old copy of the directory. A
    peer detects this even after its own restart, and the error gives the repair command.
    """

    async def main() -> None:
        members = addresses(2)
        one, two = (
            Endpoint(MockIdentity(1, activated=True), members),
            Endpoint(MockIdentity(2, activated=True), members, incarnation=5),
        )
        for end in (one, two):
            await end.start()
        await until(lambda: one.transport.connected == {2} and 2 in one.identity.lives)
        for end in (one, two):
            await end.stop()
        one = Endpoint(one.identity, members, incarnation=2)
        old = Endpoint(two.identity, members, incarnation=shown)
        old.identity.lives.clear()
        for end in (one, old):
            await end.start()
        try:
            await until(lambda: old.transport.introductions.objections == {1: Objection.OUTDATED})
            error = old.transport.introductions.reasons()
            assert f"now reports {'only' if shown == 4 else 'a different process with'} incarnation {shown}" in str(
                error
            )
            assert f"paramserver node replace 2 2={members[2]} --servers {members[1]}" in str(error)
            assert "\n" not in str(error)
            assert one.inbox.connections == []
            assert one.transport.connected == frozenset()
            assert not one.transport.introductions.objections
        finally:
            await one.stop()
            await old.stop()

    asyncio.run(main())


def test_a_clone_is_rejected_while_its_original_is_connected() -> None:
    """The clone has the next incarnation, like a restart. The peer asks the original, which still responds."""

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await until(lambda: one.transport.connected == {2})
            copied = MockIdentity(2, activated=True)
            clone = Endpoint(copied, {1: one.members[1], 2: addresses(1)[1]}, incarnation=2)
            await clone.start()
            try:
                await until(lambda: clone.transport.introductions.objections == {1: Objection.OUTDATED})
                assert f"node 2 is already running at {two.members[2]}" in clone.transport.introductions.reasons()
                assert (one.transport.connected, one.transport.introductions.met(2)) == ({2}, 1)
            finally:
                await clone.stop()

    asyncio.run(main())


def test_directory_from_before_cluster_recreation_is_rejected() -> None:
    """Node 3 starts with its old directory. Each side reports the dispute, and `membership/standing.py` settles it."""

    async def main() -> None:
        members = addresses(3)
        recreated = [Endpoint(MockIdentity(node, uuid=bytes([10 + node]) * 16), members) for node in (1, 2)]
        for end in recreated:
            end.identity.peers = {node: bytes([10 + node]) * 16 for node in members if node != end.identity.node}
            end.identity.activated, end.identity.founding = True, b"n" * 16
        old = Endpoint(MockIdentity(3, activated=True), members)
        old.identity.peers, old.identity.founding = {1: bytes([1]) * 16, 2: bytes([2]) * 16}, b"o" * 16
        for end in (*recreated, old):
            await end.start()
        try:
            await until(lambda: old.transport.introductions.disputes == {members[1], members[2]})
            for end in recreated:
                refusals = end.transport.introductions.refusals
                await until(lambda refusals=refusals: "the cluster was recreated" in refusals.get(3, ""))
                assert Objection.OUTDATED not in end.transport.introductions.objections.values()
            await until(lambda: recreated[0].transport.connected == {2})
        finally:
            for end in (*recreated, old):
                await end.stop()

    asyncio.run(main())


def test_restarted_and_replaced_peers_are_accepted() -> None:
    """A peer reconnects with increasing incarnations. Once a new directory is admitted, it may start again at
    incarnation 1.
    """

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await until(lambda: one.transport.connected == {2})
            for incarnation in (2, 3, 9):
                await two.abort()
                await until(lambda: one.transport.connected == frozenset())
                two = Endpoint(two.identity, two.members, incarnation=incarnation)
                await two.start()
                await until(lambda: one.transport.connected == {2})
            await two.abort()
            await until(lambda: one.identity.lives[2][0] == 9)
            await one.transport.admit(2, two.members[2], b"n" * 16)
            new = MockIdentity(2, uuid=b"n" * 16, activated=True)
            two = Endpoint(new, two.members, incarnation=1)
            await two.start()
            try:
                await until(lambda: one.transport.connected == {2})
                assert not two.transport.introductions.objections
            finally:
                await two.stop()

    asyncio.run(main())


# --- membership changes ---------------------------------------------------------------------------------------------


def uuid(node: int) -> bytes:
    return bytes([node]) * 16


def test_newly_admitted_node_exchanges_messages() -> None:
    """Two running nodes admit a third. It connects to both, and exchanges heartbeats with node 1."""

    async def main() -> None:
        members = addresses(3)
        async with endpoints(2) as (one, two):
            three = Endpoint(MockIdentity(3, activated=True), {3: members[3]})
            await three.start()
            try:
                for end in (one, two):
                    await end.transport.admit(3, members[3], uuid(3))
                for node, end in ((1, one), (2, two)):
                    await three.transport.admit(node, end.members[node], uuid(node))
                await until(lambda: one.transport.connected == {2, 3} and three.transport.connected == {1, 2})
                three.transport.send(1, Channel.CONTROL, [heartbeat_envelope(7, to=1)])
                one.transport.send(3, Channel.CONTROL, [heartbeat_envelope(8, to=3)])
                await until(lambda: one.inbox.rounds() == [7] and three.inbox.rounds() == [8])
                assert one.identity.peers[3] == uuid(3)
            finally:
                await three.stop()

    asyncio.run(main())


def test_admitting_replacement_disconnects_old_node() -> None:
    """Node 2 is admitted with a new UUID. The old process's frames are dropped, and it receives the repair command."""

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await one.transport.admit(2, two.members[2], b"n" * 16)
            assert (2, True) in one.inbox.connections
            two.transport.send(1, Channel.CONTROL, [heartbeat_envelope(1, to=1)])
            await until(lambda: one.transport.dropped["frame_of_stranger"] > 0)
            assert one.inbox.rounds() == []
            await until(lambda: "paramserver node replace 2 2=" in str(two.transport.introductions.refusals.get(1)))
            assert two.transport.introductions.objections == {1: Objection.OTHER_DIRECTORY}

    asyncio.run(main())


def test_dismissed_node_can_neither_send_nor_receive() -> None:
    """Node 1 dismisses node 2. It then drops messages from and to that node, and rejects its introduction."""

    async def main() -> None:
        async with endpoints(2) as (one, two):
            await one.transport.dismiss(2)
            assert one.transport.connected == frozenset()
            two.transport.send(1, Channel.CONTROL, [heartbeat_envelope(1, to=1)])
            await until(lambda: one.transport.dropped["frame_of_stranger"] > 0)
            await until(lambda: "expected another member" in str(two.transport.introductions.refusals.get(1)))
            assert one.inbox.rounds() == []
            one.transport.send(2, Channel.CONTROL, [heartbeat_envelope(2)])
            assert one.transport.dropped["no_such_peer"] == 1

    asyncio.run(main())


# Invalid requests to the Peer service, such as random bytes or messages from unknown nodes. For invalid frames, see
# test_transport_sockets.py.


def test_invalid_introduction_from_disconnected_client_is_cancelled() -> None:
    """gRPC cannot send the error, because the client is gone. The handler raises CancelledError, not InternalError."""

    class DisconnectedContext:
        async def abort(self, code: grpc.StatusCode, details: str) -> None:
            raise grpc.aio.InternalError("Failed grpc_call_start_batch: 8")

    async def main() -> None:
        one = Endpoint(MockIdentity(1, activated=True), addresses(2))
        with pytest.raises(asyncio.CancelledError):
            await one.transport.service._introduce(b"\xff", DisconnectedContext())  # type: ignore[arg-type]
        assert one.transport.dropped["bad_introduction"] == 1
        await one.transport.close()

    asyncio.run(main())


def test_invalid_introductions_and_unknown_methods_are_rejected() -> None:
    """Malformed requests get INVALID_ARGUMENT, and unknown methods get UNIMPLEMENTED. A well-formed request with
    wrong fields gets a rejection with the reason.
    """

    async def main() -> None:
        async with endpoints(2) as (one, _), open_async_channel(one.members[1]) as channel:
            for data, expected_text in ((b"\xff\xff", "not an IntroduceRequest"), (bytes(20_000), "20000 bytes")):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await channel.unary_unary(f"/{SERVICE}/Introduce")(data)
                assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
                assert expected_text in (caught.value.details() or "")
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(f"/{SERVICE}/Nothing")(b"")
            assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
            for request in (
                pb.IntroduceRequest(cluster=CLUSTER, node=9, to_node=1, protocol=PROTOCOL, node_uuid=b"n" * 16),
                pb.IntroduceRequest(cluster=CLUSTER, node=2, to_node=3, protocol=PROTOCOL, node_uuid=bytes([2]) * 16),
                pb.IntroduceRequest(cluster=CLUSTER, node=2, to_node=1, protocol=9, node_uuid=bytes([2]) * 16),
                pb.IntroduceRequest(cluster=CLUSTER, node=2, to_node=1, protocol=PROTOCOL, node_uuid=b"short"),
                pb.IntroduceRequest(),
            ):
                answer = pb.IntroduceResponse.FromString(
                    await channel.unary_unary(f"/{SERVICE}/Introduce")(request.SerializeToString())
                )
                assert not answer.accepted
                assert not answer.holds_uuid
                assert "expected" in answer.refusal or "check" in answer.refusal

    asyncio.run(main())


@pytest.mark.parametrize("failure", ["disk", "bytes"])
def test_link_retries_after_failed_introduction(failure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first introduction fails on a disk error or a malformed response. The link counts one failure and then
    connects.
    """

    async def main() -> None:
        members = addresses(2)
        one, two = (Endpoint(MockIdentity(node), members) for node in members)
        wrong: list[str] = []
        real_remember, real_answered = one.identity.remember_peer, one.transport.introductions.handle_response

        def remember(node: int, uuid: bytes) -> None:
            if not wrong:
                wrong.append(failure)
                raise StorageFailed("no space left on device")
            real_remember(node, uuid)

        async def answered(node: int, response: pb.IntroduceResponse) -> str:
            if not wrong:
                wrong.append(failure)
                pb.IntroduceResponse.FromString(b"\xff" * 20)
            return await real_answered(node, response)

        if failure == "disk":
            monkeypatch.setattr(one.identity, "remember_peer", remember)
        else:
            monkeypatch.setattr(one.transport.introductions, "handle_response", answered)
        try:
            await two.server.start()
            await one.start()
            await until(lambda: wrong == [failure])
            two.transport.start()
            await until(lambda: one.transport.connected == {2})
            assert one.transport.dropped["link_failed"] == 1
        finally:
            await one.stop()
            await two.stop()

    asyncio.run(main())


def test_a_second_server_on_the_same_port_is_an_error() -> None:
    async def main() -> None:
        members = addresses(1)
        one = Endpoint(MockIdentity(1), members)
        await one.start()
        try:
            with pytest.raises(RuntimeError):
                Endpoint(MockIdentity(1), members)
        finally:
            await one.stop()

    asyncio.run(main())
