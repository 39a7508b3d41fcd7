"""Encode and decode individual messages as protobuf.

The decoder checks that numbers are in range. It skips Raft indexes and terms, because the consensus core checks those.
Payloads are returned as views into the received bytes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import chain

from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    CampaignNow,
    Entry,
    EntryKind,
    Fetch,
    Heartbeat,
    HeartbeatResponse,
    Payload,
    Prepare,
    Promise,
    ReadRequest,
    ReadResponse,
    RejoinRequest,
    RejoinResponse,
    Removed,
    SnapshotMeta,
    Suffix,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.transport import fitness_messages, paxos_messages
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.fitness import FitnessReport
from paramserver.consensus.transport.interface import (
    NOTE_BYTES_MAX,
    ROWS_MAX,
    AsleepRow,
    Envelope,
    Leadership,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
    Report,
    SnapshotAnswer,
    SnapshotChunk,
    SnapshotRequest,
    TransportMessage,
)
from paramserver.consensus.v1 import consensus_pb2 as pb

NUMBER_MAX = 2**63
"""The exclusive upper limit on received terms, indexes, incarnations and offsets."""
_SNAPSHOT_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_KINDS = {int(kind): kind for kind in EntryKind}


# --- out ------------------------------------------------------------------------------------------------------------


def encode_envelope(out: pb.Envelope, envelope: Envelope, payloads: list[Payload]) -> None:
    """Write the envelope into `out`, and append its payloads to `payloads` without copying them.

    Raises `InvariantViolated` for a note longer than `NOTE_BYTES_MAX`, or for a local-only message.
    """
    message = envelope.message
    out.group = envelope.group
    out.from_replica = message.sender
    out.to_replica = message.to
    out.term = message.term
    if envelope.note:
        out.note = _note(envelope.note)
    match message:
        case AppendRequest():
            _encode_append(out.suffix if isinstance(message, Suffix) else out.append_request, message, payloads)
        case AppendResponse():
            response = out.append_response
            response.SetInParent()
            response.rejected, response.forgetful = message.rejected, message.forgetful
            response.match_index, response.last_index = message.match_index, message.last_index
            response.conflict_index, response.conflict_term = message.conflict_index, message.conflict_term
        case Heartbeat():
            out.heartbeat.CopyFrom(_encode_heartbeat(message))
        case HeartbeatResponse():
            out.heartbeat_response.CopyFrom(_encode_heartbeat_response(message))
        case NodeHeartbeat():
            out.node_heartbeat.CopyFrom(_encode_node_heartbeat(message))
        case NodeHeartbeatAnswer():
            out.node_heartbeat_answer.CopyFrom(_encode_node_heartbeat_answer(message))
        case SnapshotChunk():
            size = len(message.data)
            out.snapshot_chunk.CopyFrom(
                pb.SnapshotChunk(
                    meta=_encode_meta(message.meta),
                    offset=message.offset,
                    length=size,
                    crc=message.crc,
                    last=message.last,
                )
            )
            if size:
                payloads.append(message.data)
        case SnapshotAnswer():
            out.snapshot_answer.CopyFrom(
                pb.SnapshotAnswer(
                    snapshot_id=message.snapshot_id,
                    next_offset=message.next_offset,
                    refused=message.refused,
                    installed=message.installed,
                    index=message.index,
                )
            )
        case _:
            _encode_rare(out, message)


def _encode_rare(out: pb.Envelope, message: TransportMessage) -> None:
    match message:
        case FitnessReport():
            out.fitness_report.CopyFrom(fitness_messages.encode(message))
        case VoteRequest():
            out.vote_request.CopyFrom(
                pb.VoteRequest(
                    pre=message.pre,
                    last_index=message.last_index,
                    last_term=message.last_term,
                    transfer=message.transfer,
                )
            )
        case VoteResponse():
            out.vote_response.CopyFrom(pb.VoteResponse(pre=message.pre, granted=message.granted))
        case Prepare() | Promise() | Fetch():
            paxos_messages.encode(out, message)
        case CampaignNow():
            out.campaign_now.CopyFrom(pb.CampaignNow(last_index=message.last_index))
        case ReadRequest():
            out.read_request.CopyFrom(pb.ReadRequest(token=message.token))
        case ReadResponse():
            out.read_response.CopyFrom(
                pb.ReadResponse(
                    token=message.token, index=message.index, age_ms=message.age_ms, refused=message.refused
                )
            )
        case Removed():
            out.removed.CopyFrom(pb.Removed(index=message.index))
        case RejoinRequest():
            out.rejoin_request.SetInParent()
        case RejoinResponse():
            out.rejoin_response.CopyFrom(
                pb.RejoinResponse(last_index=message.last_index, for_incarnation=message.for_incarnation)
            )
        case SnapshotRequest():
            out.snapshot_request.CopyFrom(pb.SnapshotRequest(index=message.index))
        case Report():
            out.report.CopyFrom(pb.Report(content=_note(message.content)))
        case _:
            raise InvariantViolated(f"{type(message).__name__} is a local message and cannot be sent")


def _note(note: bytes) -> bytes:
    if len(note) > NOTE_BYTES_MAX:
        raise InvariantViolated(f"a note or report of {len(note)} bytes; the limit is {NOTE_BYTES_MAX}")
    return note


def _encode_append(out: pb.AppendRequest, message: AppendRequest, payloads: list[Payload]) -> None:
    out.SetInParent()
    out.previous_index = message.previous_index
    out.previous_term = message.previous_term
    out.commit = message.commit
    for entry in message.entries:
        size = len(entry.payload)
        out.entries.add(term=entry.term, index=entry.index, kind=int(entry.kind), length=size, crc=entry.crc)
        if size:
            payloads.append(entry.payload)


def _encode_heartbeat(message: Heartbeat) -> pb.Heartbeat:
    return pb.Heartbeat(commit=message.commit, round=message.round, quiesce=message.quiesce)


def _encode_heartbeat_response(message: HeartbeatResponse) -> pb.HeartbeatResponse:
    return pb.HeartbeatResponse(
        round=message.round, match_index=message.match_index, forgetful=message.forgetful, unapplied=message.unapplied
    )


def _encode_node_heartbeat(message: NodeHeartbeat) -> pb.NodeHeartbeat:
    out = pb.NodeHeartbeat(asleep=message.asleep, asleep_hash=message.asleep_hash, listed=message.listed)
    out.leaderships.extend(chain.from_iterable(message.leaderships))
    for envelope in message.rows:
        beat = envelope.message
        if not isinstance(beat, Heartbeat):
            raise InvariantViolated(f"{type(beat).__name__} cannot be a row of a NodeHeartbeat")
        out.rows.add(
            group=envelope.group,
            from_replica=beat.sender,
            to_replica=beat.to,
            term=beat.term,
            heartbeat=_encode_heartbeat(beat),
        )
    for row in message.asleep_rows:
        out.asleep_rows.add(group=row.group, leader=row.leader, replica=row.replica, term=row.term, commit=row.commit)
    return out


def _encode_node_heartbeat_answer(message: NodeHeartbeatAnswer) -> pb.NodeHeartbeatAnswer:
    out = pb.NodeHeartbeatAnswer(differs=message.differs, differing=message.differing)
    out.confirmed.extend(chain.from_iterable(message.confirmed))
    for envelope in message.rows:
        answer = envelope.message
        if not isinstance(answer, HeartbeatResponse):
            raise InvariantViolated(f"{type(answer).__name__} cannot be a row of a NodeHeartbeatAnswer")
        out.rows.add(
            group=envelope.group,
            from_replica=answer.sender,
            to_replica=answer.to,
            term=answer.term,
            note=_note(envelope.note),
            answer=_encode_heartbeat_response(answer),
        )
    return out


def _encode_meta(meta: SnapshotMeta) -> pb.SnapshotMeta:
    return pb.SnapshotMeta(
        index=meta.index,
        term=meta.term,
        configuration=encode_configuration(meta.configuration),
        snapshot_id=meta.snapshot_id,
        size_bytes=meta.size_bytes,
    )


# --- in -------------------------------------------------------------------------------------------------------------


class Cursor:
    """Splits the payload section of a frame into consecutive views."""

    __slots__ = ("_at", "_payload")

    def __init__(self, payload: memoryview) -> None:
        self._payload = payload
        self._at = 0

    def take(self, length: int) -> memoryview:
        end = self._at + length
        if end > len(self._payload):
            raise BadFrame(f"payload: {len(self._payload)} bytes, expected {end} or more by the lengths in the header")
        piece = self._payload[self._at : end]
        self._at = end
        return piece

    def done(self) -> None:
        if self._at != len(self._payload):
            raise BadFrame(f"payload: {len(self._payload)} bytes, expected {self._at} by the lengths in the header")


def number(name: str, value: int) -> int:
    if value >= NUMBER_MAX:
        raise BadFrame(f"{name}: {value}, expected less than {NUMBER_MAX}")
    return value


def decode_envelope(envelope: pb.Envelope, incarnation: int, cursor: Cursor) -> Envelope:
    """Decode one envelope. Raises `BadFrame`.

    `incarnation` is the number of times that the sending node has started.
    """
    if note := envelope.note:
        _check_note("note", note)
    return Envelope(envelope.group, _decode_body(envelope, incarnation, cursor), note)


def _check_note(name: str, note: bytes) -> None:
    if len(note) > NOTE_BYTES_MAX:
        raise BadFrame(f"{name}: {len(note)} bytes, expected at most {NOTE_BYTES_MAX}")


def _decode_body(envelope: pb.Envelope, incarnation: int, cursor: Cursor) -> TransportMessage:
    # This function does not check terms, nor the indexes in Raft messages. The consensus core checks them, and counts
    # the messages that it drops.
    sender, to, term = envelope.from_replica, envelope.to_replica, envelope.term
    match envelope.WhichOneof("body"):
        case "append_request" | "suffix" as body:
            kind, request = (Suffix, envelope.suffix) if body == "suffix" else (AppendRequest, envelope.append_request)
            return kind(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                previous_index=request.previous_index,
                previous_term=request.previous_term,
                commit=request.commit,
                entries=_decode_entries(request.entries[:], cursor),
            )
        case "append_response":
            answer = envelope.append_response
            return AppendResponse(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                rejected=answer.rejected,
                match_index=answer.match_index,
                conflict_index=answer.conflict_index,
                conflict_term=answer.conflict_term,
                last_index=answer.last_index,
                forgetful=answer.forgetful,
            )
        case "heartbeat":
            return _decode_heartbeat(envelope, envelope.heartbeat, incarnation)
        case "heartbeat_response":
            return _decode_heartbeat_response(envelope, envelope.heartbeat_response, incarnation)
        case "node_heartbeat":
            return _decode_node_heartbeat(envelope.node_heartbeat, incarnation)
        case "node_heartbeat_answer":
            return _decode_node_heartbeat_answer(envelope.node_heartbeat_answer, incarnation)
        case "snapshot_chunk":
            chunk = envelope.snapshot_chunk
            return SnapshotChunk(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                meta=_decode_meta(chunk.meta),
                offset=number("offset", chunk.offset),
                data=cursor.take(chunk.length),
                crc=chunk.crc,
                last=chunk.last,
            )
        case "snapshot_answer":
            held = envelope.snapshot_answer
            return SnapshotAnswer(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                snapshot_id=_snapshot_id(held.snapshot_id),
                next_offset=number("next_offset", held.next_offset),
                refused=held.refused,
                installed=held.installed,
                index=number("index", held.index),
            )
        case body:
            return _decode_rare(body, envelope, incarnation)


def _decode_rare(body: str | None, envelope: pb.Envelope, incarnation: int) -> TransportMessage:
    sender, to, term = envelope.from_replica, envelope.to_replica, envelope.term
    match body:
        case "fitness_report":
            return fitness_messages.decode(envelope.fitness_report, incarnation)
        case "vote_request":
            vote = envelope.vote_request
            return VoteRequest(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                pre=vote.pre,
                last_index=vote.last_index,
                last_term=vote.last_term,
                transfer=vote.transfer,
            )
        case "vote_response":
            voted = envelope.vote_response
            return VoteResponse(
                sender=sender, to=to, term=term, incarnation=incarnation, pre=voted.pre, granted=voted.granted
            )
        case "prepare" | "promise" | "fetch":
            return paxos_messages.decode(envelope, incarnation)
        case "campaign_now":
            last_index = number("last_index", envelope.campaign_now.last_index)
            return CampaignNow(sender=sender, to=to, term=term, incarnation=incarnation, last_index=last_index)
        case "read_request":
            token = number("token", envelope.read_request.token)
            return ReadRequest(sender=sender, to=to, term=term, incarnation=incarnation, token=token)
        case "read_response":
            read = envelope.read_response
            return ReadResponse(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                token=number("token", read.token),
                index=number("index", read.index),
                age_ms=number("age_ms", read.age_ms),
                refused=read.refused,
            )
        case "removed":
            index = number("index", envelope.removed.index)
            return Removed(sender=sender, to=to, term=term, incarnation=incarnation, index=index)
        case "rejoin_request":
            return RejoinRequest(sender=sender, to=to, term=term, incarnation=incarnation)
        case "rejoin_response":
            rejoin = envelope.rejoin_response
            return RejoinResponse(
                sender=sender,
                to=to,
                term=term,
                incarnation=incarnation,
                last_index=number("last_index", rejoin.last_index),
                for_incarnation=number("for_incarnation", rejoin.for_incarnation),
            )
        case "snapshot_request":
            index = number("index", envelope.snapshot_request.index)
            return SnapshotRequest(sender=sender, to=to, term=term, incarnation=incarnation, index=index)
        case "report":
            content = envelope.report.content
            _check_note("report", content)
            return Report(sender=sender, to=to, term=term, incarnation=incarnation, content=content)
        case _:
            raise BadFrame("body: unknown message type")


def _decode_heartbeat(row: pb.Envelope | pb.HeartbeatRow, beat: pb.Heartbeat, incarnation: int) -> Heartbeat:
    return Heartbeat(
        sender=row.from_replica,
        to=row.to_replica,
        term=row.term,
        incarnation=incarnation,
        commit=beat.commit,
        round=beat.round,
        quiesce=beat.quiesce,
    )


def _decode_heartbeat_response(
    row: pb.Envelope | pb.HeartbeatAnswerRow, answer: pb.HeartbeatResponse, incarnation: int
) -> HeartbeatResponse:
    return HeartbeatResponse(
        sender=row.from_replica,
        to=row.to_replica,
        term=row.term,
        incarnation=incarnation,
        round=answer.round,
        match_index=answer.match_index,
        forgetful=answer.forgetful,
        unapplied=answer.unapplied,
    )


def _check_rows(name: str, count: int) -> None:
    if count > ROWS_MAX:
        raise BadFrame(f"{name}: {count}, expected at most {ROWS_MAX}")


def _decode_node_heartbeat(message: pb.NodeHeartbeat, incarnation: int) -> NodeHeartbeat:
    _check_rows("rows", len(message.rows))
    _check_rows("asleep_rows", len(message.asleep_rows))
    return NodeHeartbeat(
        incarnation=incarnation,
        rows=tuple(Envelope(row.group, _decode_heartbeat(row, row.heartbeat, incarnation)) for row in message.rows),
        asleep=message.asleep,
        asleep_hash=message.asleep_hash,
        listed=message.listed,
        leaderships=_decode_leaderships("leaderships", message.leaderships),
        asleep_rows=tuple(
            AsleepRow(row.group, row.leader, row.replica, row.term, row.commit) for row in message.asleep_rows
        ),
    )


def _decode_node_heartbeat_answer(message: pb.NodeHeartbeatAnswer, incarnation: int) -> NodeHeartbeatAnswer:
    _check_rows("rows", len(message.rows))
    _check_rows("differing", len(message.differing))
    for row in message.rows:
        _check_note("note", row.note)
    return NodeHeartbeatAnswer(
        incarnation=incarnation,
        rows=tuple(
            Envelope(row.group, _decode_heartbeat_response(row, row.answer, incarnation), row.note)
            for row in message.rows
        ),
        differs=message.differs,
        differing=tuple(message.differing),
        confirmed=_decode_leaderships("confirmed", message.confirmed),
    )


def _decode_leaderships(name: str, numbers: Sequence[int]) -> tuple[Leadership, ...]:
    if len(numbers) % 4:
        raise BadFrame(f"{name}: {len(numbers)} numbers, expected a multiple of 4")
    _check_rows(name, len(numbers) // 4)
    each = iter(numbers[:])
    return tuple(zip(each, each, each, each, strict=True))


def _decode_entries(headers: Sequence[pb.EntryHeader], cursor: Cursor) -> tuple[Entry, ...]:
    entries = []
    for header in headers:
        kind = _KINDS.get(header.kind)
        if kind is None:
            raise BadFrame(f"entries.kind: {header.kind}, expected one of {sorted(_KINDS)}")
        entries.append(Entry(header.term, header.index, kind, cursor.take(header.length), header.crc))
    return tuple(entries)


def _snapshot_id(text: str) -> str:
    """Validate a snapshot ID, which is later used as a file name."""
    if not _SNAPSHOT_ID.fullmatch(text):
        raise BadFrame("snapshot_id: expected 1 to 100 letters, digits, '.', '_' and '-'")
    return text


def _decode_meta(meta: pb.SnapshotMeta) -> SnapshotMeta:
    try:
        configuration = decode_configuration(meta.configuration)
    except ValueError as error:
        raise BadFrame(f"meta.configuration: {error}") from error
    return SnapshotMeta(
        index=number("meta.index", meta.index),
        term=number("meta.term", meta.term),
        configuration=configuration,
        snapshot_id=_snapshot_id(meta.snapshot_id),
        size_bytes=number("meta.size_bytes", meta.size_bytes),
    )
