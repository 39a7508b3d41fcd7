"""The frame codec: valid messages round-trip, and malformed input is rejected."""

import random
from collections.abc import Sequence

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.configuration import encode_configuration
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    CampaignNow,
    Configuration,
    Entry,
    EntryKind,
    Fetch,
    Heartbeat,
    HeartbeatResponse,
    Home,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    RejoinRequest,
    RejoinResponse,
    Removed,
    SnapshotMeta,
    SnapshotOffer,
    Suffix,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.transport.codec import (
    ENTRY_HEADER_BYTES,
    ROW_BYTES,
    carried_bytes,
    decode,
    encode,
    verified,
)
from paramserver.consensus.transport.errors import BadFrame, TransportError
from paramserver.consensus.transport.interface import (
    AsleepRow,
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
    Report,
    SnapshotAnswer,
    SnapshotChunk,
    SnapshotRequest,
)
from paramserver.consensus.v1 import consensus_pb2 as pb
from tests.unit.seeded import SEEDED

INCARNATION = 12
HOME = Home(70000, 4, b"f" * 16, "host-4:7000")
JOINT = Configuration((1, 70000), (3,), outgoing=(1, 2), homes=(HOME,), next_replica=70001)
META = SnapshotMeta(7, 2, JOINT, "s7-t2-n1-i1", 11)
BASE = {"sender": 1, "to": 2, "term": 9, "incarnation": INCARNATION}


def entry(index: int, payload: bytes, kind: EntryKind = EntryKind.NORMAL) -> Entry:
    return Entry(4, index, kind, payload, crc32c(payload))


MESSAGES = [
    VoteRequest(**BASE, pre=True, last_index=5, last_term=4),
    VoteRequest(**BASE, pre=False, last_index=5, last_term=4, transfer=True),
    VoteResponse(**BASE, pre=False, granted=True),
    Prepare(**BASE),
    Prepare(**BASE, transfer=True),
    Promise(**BASE, granted=True, last_index=5, last_term=4, sending_snapshot=True),
    Fetch(**BASE, previous_index=4, previous_term=3),
    Suffix(**BASE, previous_index=4, previous_term=3, commit=2, entries=(entry(5, b"five"),)),
    AppendRequest(**BASE, previous_index=0, previous_term=0, commit=0),
    AppendRequest(
        **BASE,
        previous_index=4,
        previous_term=3,
        commit=2,
        entries=(entry(5, b""), entry(6, b"six"), entry(7, b"", EntryKind.NOOP), entry(8, b"eight" * 1000)),
    ),
    AppendResponse(**BASE, rejected=True, match_index=3, conflict_index=2, conflict_term=1, last_index=9),
    Heartbeat(**BASE, commit=3, round=2**40),
    HeartbeatResponse(**BASE, round=8, match_index=0),
    SnapshotChunk(**BASE, meta=META, offset=0, data=b"hello world", crc=crc32c(b"hello world"), last=True),
    SnapshotAnswer(**BASE, snapshot_id="s7-t2-n1-i1", next_offset=11, refused=False, installed=True, index=7),
    SnapshotRequest(**BASE, index=7),
    Report(**BASE, content=b"digests"),
    AppendResponse(**BASE, rejected=False, match_index=3, forgetful=True),
    Heartbeat(**BASE, commit=3, round=1, quiesce=True),
    HeartbeatResponse(**BASE, round=8, match_index=2, forgetful=True, unapplied=1),
    CampaignNow(**BASE, last_index=2**40),
    ReadRequest(**BASE, token=77),
    ReadResponse(**BASE, token=77, index=9, age_ms=3),
    ReadResponse(**BASE, token=78, refused=True),
    Removed(**BASE, index=12),
    RejoinRequest(**BASE),
    RejoinResponse(**BASE, last_index=99, for_incarnation=4),
]
ENTRIES = next(message for message in MESSAGES if isinstance(message, AppendRequest) and message.entries)
BEAT = next(message for message in MESSAGES if isinstance(message, Heartbeat))
"""A heartbeat of a single group."""
NODE_MESSAGES = [
    NodeHeartbeat(incarnation=12),
    NodeHeartbeat(
        incarnation=12,
        rows=(Envelope(1, Heartbeat(**BASE, commit=3, round=4)), Envelope(2, Heartbeat(**BASE, commit=0, round=1))),
        asleep=2,
        asleep_hash=2**64 - 1,
        listed=True,
        asleep_rows=(AsleepRow(3, 1, 70000, 9, 14), AsleepRow(4, 2, 1, 1, 0)),
    ),
    NodeHeartbeatAnswer(incarnation=12),
    NodeHeartbeatAnswer(
        incarnation=12,
        rows=(Envelope(1, HeartbeatResponse(**BASE, round=4, match_index=3), b"digests"),),
        differs=True,
        differing=(3, 4),
    ),
]
"""Node-level messages, which belong to no group."""


def received(envelopes: Sequence[Envelope]) -> list[Envelope]:
    header, payloads = encode(envelopes)
    return decode(header, memoryview(b"".join(payloads)), INCARNATION)


def round_trip(envelopes: Sequence[Envelope]) -> list[Envelope]:
    """Encode and decode the envelopes, and return those that pass the checksum test."""
    return verified(received(envelopes))


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_group_message_round_trips(message) -> None:  # type: ignore[no-untyped-def]
    assert round_trip([Envelope(7, message, b"note")]) == [Envelope(7, message, b"note")]


@pytest.mark.parametrize("message", NODE_MESSAGES, ids=lambda message: type(message).__name__)
def test_node_message_round_trips(message) -> None:  # type: ignore[no-untyped-def]
    assert round_trip([Envelope(0, message)]) == [Envelope(0, message)]


def test_carried_bytes_includes_heartbeat_rows_and_notes() -> None:
    assert carried_bytes(NODE_MESSAGES[0]) == 0
    assert carried_bytes(NODE_MESSAGES[1]) == 4 * ROW_BYTES
    assert carried_bytes(NODE_MESSAGES[3]) == 3 * ROW_BYTES + len(b"digests")


def test_many_messages_share_a_frame_in_order() -> None:
    envelopes = [Envelope(group, message) for group in range(3) for message in [*MESSAGES, *NODE_MESSAGES]]
    assert round_trip(envelopes) == envelopes


def test_payloads_are_views_into_the_received_bytes() -> None:
    """An append request is decoded from a buffer. Every non-empty payload is a memoryview of that buffer, not a
    copy.
    """
    header, payloads = encode([Envelope(1, ENTRIES)])
    data = b"".join(payloads)
    request = decode(header, memoryview(data), INCARNATION)[0].message
    assert isinstance(request, AppendRequest)
    for log_entry in request.entries:
        if len(log_entry.payload):
            assert isinstance(log_entry.payload, memoryview)
            assert log_entry.payload.obj is data


def test_memoryview_payload_is_encoded_without_copying() -> None:
    payload = memoryview(bytearray(b"abc" * 10))
    sent = AppendRequest(
        **BASE, previous_index=4, previous_term=3, commit=2, entries=(Entry(4, 5, EntryKind.NORMAL, payload, 1),)
    )
    assert encode([Envelope(1, sent)])[1][0] is payload
    assert carried_bytes(sent) == 30 + ENTRY_HEADER_BYTES


def test_corrupt_payload_drops_only_its_message() -> None:
    """One of three messages in a frame has a flipped bit. It is dropped, and the other two are delivered."""
    header, payloads = encode([Envelope(1, MESSAGES[0]), Envelope(1, ENTRIES), Envelope(1, BEAT)])
    payload = bytearray(b"".join(payloads))
    payload[-1] ^= 1
    good = verified(decode(header, memoryview(payload), INCARNATION))
    assert good == [Envelope(1, MESSAGES[0]), Envelope(1, BEAT)]


@pytest.mark.parametrize("corrupt", [0, 4, 5, 5 << 20, -1])
def test_every_payload_of_an_append_is_verified_completely(corrupt: int) -> None:
    entries = (entry(5, b"first"), entry(6, random.Random(1).randbytes(9 << 20)))
    sent = [Envelope(1, AppendRequest(**BASE, previous_index=4, previous_term=3, commit=2, entries=entries))]
    header, payloads = encode(sent)
    payload = bytearray(b"".join(payloads))
    assert len(verified(decode(header, memoryview(payload), INCARNATION))) == 1
    payload[corrupt] ^= 1
    assert not verified(decode(header, memoryview(payload), INCARNATION))


# --- bad input ------------------------------------------------------------------------------------------------------


def framed(*bodies: pb.Envelope, payload: bytes = b"") -> tuple[bytes, bytes]:
    return pb.Header(envelopes=bodies).SerializeToString(), payload


ENTRY = pb.EntryHeader(term=1, index=1, kind=1, length=4, crc=0)
MEMBERS = encode_configuration(JOINT)
CHUNK_META = pb.SnapshotMeta(index=1, term=1, snapshot_id="ok", size_bytes=1, configuration=MEMBERS)


def chunk_of(configuration: bytes) -> tuple[bytes, bytes]:
    meta = pb.SnapshotMeta(snapshot_id="a", configuration=configuration)
    return framed(pb.Envelope(snapshot_chunk=pb.SnapshotChunk(meta=meta)))


@pytest.mark.parametrize(
    ("data", "expected_text"),
    [
        ((b"\xff\xff", b""), "header: not a Header"),
        (framed(*[pb.Envelope()] * 5000), "envelopes: 5000"),
        (framed(pb.Envelope()), "body"),
        (framed(pb.Envelope(note=bytes(4097), heartbeat=pb.Heartbeat())), "note: 4097 bytes"),
        (framed(pb.Envelope(heartbeat=pb.Heartbeat()), payload=b"extra"), "payload: 5 bytes, expected 0"),
        (
            framed(pb.Envelope(append_request=pb.AppendRequest(entries=[ENTRY])), payload=b"abc"),
            "payload: 3 bytes, expected 4",
        ),
        (
            framed(pb.Envelope(append_request=pb.AppendRequest(entries=[pb.EntryHeader(kind=77)]))),
            "entries.kind: 77",
        ),
        (
            framed(pb.Envelope(append_request=pb.AppendRequest(entries=[pb.EntryHeader(kind=1)] * 65537))),
            "entries: 65537",
        ),
        (
            framed(pb.Envelope(append_request=pb.AppendRequest(entries=[pb.EntryHeader(kind=1, length=2**32 - 1)]))),
            "payload: 0 bytes, expected 4294967295",
        ),
        (framed(pb.Envelope(snapshot_answer=pb.SnapshotAnswer(snapshot_id="../etc/passwd"))), "snapshot_id"),
        (framed(pb.Envelope(snapshot_answer=pb.SnapshotAnswer(snapshot_id="a", next_offset=2**63))), "next_offset"),
        (chunk_of(b""), "meta.configuration: a configuration has at least"),
        (chunk_of(MEMBERS[:-1]), "meta.configuration: a configuration of"),
        (chunk_of(MEMBERS + b"x"), "meta.configuration: 1 bytes too many"),
        (chunk_of(b"\x09" + MEMBERS[1:]), "meta.configuration: configuration of version 9"),
        (chunk_of(MEMBERS[:2] + b"\xff\xff" + MEMBERS[4:]), "meta.configuration: a configuration of"),
        (framed(pb.Envelope(campaign_now=pb.CampaignNow(last_index=2**63))), "last_index: 9223372036854775808"),
        (framed(pb.Envelope(read_request=pb.ReadRequest(token=2**64 - 1))), "token"),
        (framed(pb.Envelope(read_response=pb.ReadResponse(index=2**63))), "index"),
        (framed(pb.Envelope(read_response=pb.ReadResponse(age_ms=2**63))), "age_ms"),
        (framed(pb.Envelope(removed=pb.Removed(index=2**63))), "index"),
        (framed(pb.Envelope(rejoin_response=pb.RejoinResponse(last_index=2**63))), "last_index"),
        (framed(pb.Envelope(rejoin_response=pb.RejoinResponse(for_incarnation=2**63))), "for_incarnation"),
        (framed(pb.Envelope(node_heartbeat=pb.NodeHeartbeat(rows=[pb.HeartbeatRow()] * 4097))), "rows: 4097"),
        (
            framed(pb.Envelope(node_heartbeat=pb.NodeHeartbeat(asleep_rows=[pb.AsleepRow()] * 4097))),
            "asleep_rows: 4097",
        ),
        (
            framed(pb.Envelope(node_heartbeat_answer=pb.NodeHeartbeatAnswer(rows=[pb.HeartbeatAnswerRow()] * 4097))),
            "rows: 4097",
        ),
        (
            framed(
                pb.Envelope(
                    node_heartbeat_answer=pb.NodeHeartbeatAnswer(rows=[pb.HeartbeatAnswerRow(note=bytes(4097))])
                )
            ),
            "note: 4097 bytes",
        ),
        (
            framed(pb.Envelope(node_heartbeat_answer=pb.NodeHeartbeatAnswer(differing=[1] * 4097))),
            "differing: 4097",
        ),
        (framed(pb.Envelope(snapshot_request=pb.SnapshotRequest(index=2**63))), "index"),
        (framed(pb.Envelope(report=pb.Report(content=bytes(4097)))), "report: 4097 bytes"),
        (
            framed(pb.Envelope(snapshot_chunk=pb.SnapshotChunk(meta=CHUNK_META, offset=2**64 - 1))),
            "offset: 18446744073709551615",
        ),
    ],
)
def test_malformed_frame_error_names_invalid_field(data: tuple[bytes, bytes], expected_text: str) -> None:
    with pytest.raises(BadFrame) as caught:
        decode(data[0], memoryview(data[1]), INCARNATION)
    assert expected_text in str(caught.value)


def decode_or_reject(header: bytes, payload: bytes) -> None:
    """Decode and verify a frame, and ignore only TransportError."""
    try:
        verified(decode(header, memoryview(payload), INCARNATION))
    except TransportError:
        pass


@settings(SEEDED, max_examples=300)
@given(st.binary(max_size=200), st.binary(max_size=20))
def test_random_bytes_decode_or_raise_transport_error(header: bytes, payload: bytes) -> None:
    decode_or_reject(header, payload)


@settings(SEEDED, max_examples=300)
@given(st.integers(min_value=0), st.integers(min_value=0, max_value=255))
def test_corrupt_or_truncated_frame_decodes_or_raises_transport_error(position: int, byte: int) -> None:
    header, payloads = encode([Envelope(1, message) for message in [*MESSAGES, *NODE_MESSAGES]])
    data = bytearray(header + b"".join(payloads))
    data[position % len(data)] = byte
    decode_or_reject(bytes(data[: len(header)]), bytes(data[len(header) :]))
    for length in (position % len(data), 0):
        decode_or_reject(bytes(data[: min(length, len(header))]), bytes(data[len(header) : length]))


def test_encoding_unsendable_message_is_fatal() -> None:
    """A local-only SnapshotOffer, an oversized note and a vote request in a heartbeat row each raise
    InvariantViolated.
    """
    with pytest.raises(InvariantViolated):
        encode([Envelope(1, SnapshotOffer(**BASE, meta=META))])
    with pytest.raises(InvariantViolated):
        encode([Envelope(1, MESSAGES[0], bytes(4097))])
    for message in (NodeHeartbeat(incarnation=1, rows=(Envelope(1, MESSAGES[0]),)),):
        with pytest.raises(InvariantViolated):
            encode([Envelope(0, message)])
