"""Writes and reads snapshots of the catalogue, which is the cluster's replicated metadata.

A snapshot is a sequence of `CatalogueRecord` messages, each preceded by its length (4 bytes, little-endian). The first
record is a header with the format version. `read` returns exactly what `write` was given, in the same order, regardless
of how the bytes are divided into chunks. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Payload
from paramserver.consensus.storage.errors import UnknownFormat
from paramserver.server import messages
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.locks.records import Locks, PassBarrier, QueueEntry
from paramserver.server.catalogue.placement.records import GroupMembers, Leftover, Move, Placement
from paramserver.server.catalogue.sessions import CommandResult, SessionRecord
from paramserver.server.catalogue.state import (
    AccessToken,
    DeletedModel,
    InitializationLease,
    ModelRecord,
    NodeRecord,
    PinRecord,
    PinStage,
    RateChange,
    RateStage,
)
from paramserver.server.shard.commands import CheckpointOrigin
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import spec_from_proto, view_from_proto

FORMAT = 4
WITH_TOKENS = 5
"""A snapshot uses a newer format only if its contents require it, so that older servers can read it where possible."""
WITH_LOCKS = 6
WITH_STRIPES = 7
READABLE = (1, 2, 3, 4, 5, 6, 7)
"""The formats that this release can read. Each format added something:

    2: replica moves and group members
    3: learning rate changes and pins
    4: loaded and deleted models
    5: access tokens
    6: locks
    7: striped models
"""
CHUNK_BYTES = 256 << 10
RECORD_BYTES_MAX = 8 << 20
_LENGTH = struct.Struct("<I")
NO_LOCKS = Locks()


@dataclass(frozen=True, slots=True, kw_only=True)
class CatalogueContents:
    next_model: int
    next_session: int
    placement: Placement
    sessions: Sequence[SessionRecord]
    models: Sequence[ModelRecord]
    leaving: Sequence[DeletedModel] = ()
    locks: Locks = NO_LOCKS


def write(
    *,
    next_model: int,
    next_session: int,
    placement: Placement,
    sessions: Iterable[SessionRecord],
    models: Iterable[ModelRecord],
    leaving: Iterable[DeletedModel] = (),
    locks: Locks = NO_LOCKS,
) -> Iterator[Payload]:
    """Yield the snapshot in chunks, each of which exceeds `CHUNK_BYTES` by at most one record."""

    def records() -> Iterator[pb.CatalogueRecord]:
        described = tuple(models)
        needs = {WITH_TOKENS: placement.tokens, WITH_LOCKS: locks.last_token}
        needs[WITH_STRIPES] = any(model.striped for model in described)
        header = pb.CatalogueHeader(
            format=max((number for number, needed in needs.items() if needed), default=FORMAT),
            next_model=next_model,
            next_session=next_session,
            next_move=placement.next_move,
            directory=placement.directory,
            last_lock_token=locks.last_token,
        )
        yield pb.CatalogueRecord(header=header)
        for node in placement.nodes.values():
            yield pb.CatalogueRecord(node=protos.from_node(node))
        for move in placement.moves.values():
            yield pb.CatalogueRecord(move=protos.from_move(move))
        for leftover in placement.leftovers:
            yield pb.CatalogueRecord(leftover=protos.from_leftover(leftover))
        for group, replica in placement.next_replica.items():
            yield pb.CatalogueRecord(next_replica=pb.NextReplica(group=group, replica=replica))
        for group, members in placement.groups.items():
            yield pb.CatalogueRecord(members=protos.from_members(group, members))
        for token in placement.tokens.values():
            yield pb.CatalogueRecord(token=protos.from_token(token))
        for session in sessions:
            yield pb.CatalogueRecord(session=_from_session(session))
        for model in described:
            yield pb.CatalogueRecord(model=_from_model(model))
        for gone in leaving:
            record = pb.LeavingRecord(model=gone.model, generation=gone.generation, groups=sorted(gone.groups))
            yield pb.CatalogueRecord(leaving=record)
        for claim in locks.claims():
            yield pb.CatalogueRecord(claim=pb.ClaimRecord(**asdict(claim)))
        for barrier in locks.barriers.values():
            yield pb.CatalogueRecord(barrier=pb.PassBarrier(**asdict(barrier)))

    chunk = bytearray()
    for record in records():
        raw = record.SerializeToString(deterministic=True)
        chunk += _LENGTH.pack(len(raw)) + raw
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


def read(chunks: Iterable[Payload]) -> CatalogueContents:
    """Parse a snapshot.

    The checksums have already been verified, so unreadable data raises `UnknownFormat` and is not treated as
    corruption.
    """
    records = _records(chunks)
    first = next(records, None)
    if first is None or first.WhichOneof("kind") != "header":
        raise UnknownFormat("a catalogue's snapshot begins with a header")
    header = first.header
    if header.format not in READABLE:
        raise UnknownFormat(f"a catalogue's snapshot of format {header.format}; this build reads {READABLE}")
    nodes: list[NodeRecord] = []
    sessions: list[SessionRecord] = []
    models: list[ModelRecord] = []
    moves: list[Move] = []
    leftovers: list[Leftover] = []
    next_replica: dict[GroupId, int] = {}
    groups: dict[GroupId, GroupMembers] = {}
    leaving: list[DeletedModel] = []
    tokens: dict[str, AccessToken] = {}
    queues: dict[str, list[QueueEntry]] = {}
    barriers: dict[str, PassBarrier] = {}
    for record in records:
        match record.WhichOneof("kind"):
            case "node":
                nodes.append(protos.to_node(record.node))
            case "session":
                sessions.append(_to_session(record.session))
            case "model":
                models.append(_to_model(record.model))
            case "leaving":
                gone = record.leaving
                leaving.append(DeletedModel(gone.model, gone.generation, frozenset(gone.groups)))
            case "move":
                moves.append(protos.to_move(record.move))
            case "leftover":
                leftovers.append(protos.to_leftover(record.leftover))
            case "next_replica":
                next_replica[record.next_replica.group] = record.next_replica.replica
            case "members":
                group, members = protos.to_members(record.members)
                groups[group] = members
            case "token":
                tokens[record.token.token] = protos.to_token(record.token)
            case "claim":
                queues.setdefault(record.claim.name, []).append(messages.read(QueueEntry, record.claim))
            case "barrier":
                barriers[record.barrier.name] = messages.read(PassBarrier, record.barrier)
            case kind:
                raise UnknownFormat(f"an unexpected record in a catalogue's snapshot: {kind}")
    placement = Placement(
        nodes={node.node: node for node in nodes},
        moves={move.move: move for move in moves},
        leftovers=tuple(leftovers),
        groups=groups,
        next_replica=next_replica,
        next_move=header.next_move or 1,
        directory=header.directory or 1,
        tokens=tokens,
    )
    return CatalogueContents(
        next_model=header.next_model,
        next_session=header.next_session,
        placement=placement,
        sessions=sessions,
        models=models,
        leaving=leaving,
        locks=Locks(header.last_lock_token, {name: tuple(queue) for name, queue in queues.items()}, barriers),
    )


def _records(chunks: Iterable[Payload]) -> Iterator[pb.CatalogueRecord]:
    held = bytearray()
    for chunk in chunks:
        held += chunk
        start = 0
        while len(held) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(held, start)
            if length > RECORD_BYTES_MAX:
                raise UnknownFormat(f"a record of {length} bytes, at most {RECORD_BYTES_MAX}")
            end = start + _LENGTH.size + length
            if len(held) < end:
                break
            yield pb.CatalogueRecord.FromString(bytes(held[start + _LENGTH.size : end]))
            start = end
        del held[:start]
    if held:
        raise UnknownFormat(f"{len(held)} bytes behind the last record")


def _from_session(session: SessionRecord) -> pb.SessionRecord:
    return pb.SessionRecord(
        session=session.session,
        client=session.client,
        secret_digest=session.secret_digest,
        name=session.name,
        forgotten=session.forgotten,
        answers=[pb.SessionAnswer(sequence=number, result=_from_answer(answer)) for number, answer in session.answers],
    )


def _to_session(record: pb.SessionRecord) -> SessionRecord:
    return SessionRecord(
        session=record.session,
        client=record.client,
        secret_digest=record.secret_digest,
        name=record.name,
        forgotten=record.forgotten,
        answers=tuple((one.sequence, _to_answer(one.result)) for one in record.answers),
    )


def _from_answer(answer: CommandResult) -> pb.CatalogueResult:
    return pb.CatalogueResult(
        ok=answer.ok,
        reason=answer.reason,
        message=answer.message,
        value=answer.value,
        view=pb.View(number=answer.view),
        holder=str(answer.holder),
    )


def _to_answer(result: pb.CatalogueResult) -> CommandResult:
    return CommandResult(
        ok=result.ok,
        reason=result.reason,
        message=result.message,
        value=result.value,
        view=result.view.number,
        holder=int(result.holder or 0),
    )


def _from_model(model: ModelRecord) -> pb.ModelRecord:
    return pb.ModelRecord(
        description=protos.from_model(model),
        created=sorted(model.created),
        initialization_session=model.initialization.session,
        pin=_from_pin(model.pin),
        loaded=_from_loaded(model.loaded),
        rounds=map(protos.from_round, model.rounds),
    )


def _to_model(record: pb.ModelRecord) -> ModelRecord:
    description = record.description
    return ModelRecord(
        model=description.model,
        generation=description.generation,
        spec=spec_from_proto(description.spec),
        shards=protos.to_shards(description.shards),
        placement_epoch=description.placement_epoch,
        view=view_from_proto(description.view),
        leases=protos.to_leases(description.ranks),
        created=frozenset(record.created),
        open=description.open,
        initialization=InitializationLease(description.initialization_epoch, record.initialization_session),
        rates=tuple(
            RateChange(one.number, one.step, one.learning_rate, RateStage(one.stage)) for one in description.rates
        ),
        pin=_to_pin(record.pin) if record.HasField("pin") else None,
        loaded=_to_loaded(record.loaded) if record.HasField("loaded") else None,
        published=protos.to_published(description.published),
        rollbacks=description.rollbacks,
        rounds=tuple(map(protos.to_round, record.rounds)),
    )


def _from_loaded(loaded: CheckpointOrigin | None) -> pb.LoadedRecord | None:
    return None if loaded is None else pb.LoadedRecord(step=loaded.step, rates=protos.from_rates(loaded.rates))


def _to_loaded(record: pb.LoadedRecord) -> CheckpointOrigin:
    return CheckpointOrigin(record.step, protos.to_rates(record.rates))


def _from_pin(pin: PinRecord | None) -> pb.PinRecord | None:
    if pin is None:
        return None
    return pb.PinRecord(number=pin.number, step=pin.step, session=pin.session, stage=int(pin.stage))


def _to_pin(record: pb.PinRecord) -> PinRecord:
    return PinRecord(record.number, record.step, record.session, PinStage(record.stage))
