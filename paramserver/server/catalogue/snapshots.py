"""Writes and reads snapshots of the catalogue, which is the cluster's replicated metadata.

A snapshot is a sequence of `CatalogueRecord` messages, each preceded by its length (4 bytes, little-endian). The first
record is a header with the format version. `read` returns exactly what `write` was given, in the same order, regardless
of how the bytes are divided into chunks. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Payload
from paramserver.consensus.storage.errors import UnknownFormat
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.locks.records import Locks, PassBarrier, QueueEntry
from paramserver.server.catalogue.placement.facts import Absences, ClusterFacts
from paramserver.server.catalogue.placement.records import GroupMembers, Leftover, Move, Placement
from paramserver.server.catalogue.ranks.curves import AddScalars, Curves
from paramserver.server.catalogue.sessions import CommandResult, SessionRecord
from paramserver.server.catalogue.state import (
    AccessToken,
    DeletedModel,
    InitializationLease,
    Lease,
    ModelRecord,
    NodeRecord,
    PinRecord,
    RoundRecord,
)
from paramserver.server.shard.machine.commands import CheckpointOrigin
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import messages
from paramserver.wire.protos import spec_from_proto

FORMAT = 8
PREVIOUS_FORMAT = 7
"""The previous release reads this format, so a snapshot keeps it until it needs a part of format 8."""
READABLE = (1, 2, 3, 4, 5, 6, 7, 8)
"""The formats that this release can read. Each format added something:

    2: replica moves and group members
    3: learning rate changes and pins
    4: loaded and deleted models
    5: access tokens
    6: locks
    7: striped models
    8: the curves of scalars, and the number of replicas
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
    closed: bool = False
    curves: Curves = field(default_factory=dict)


def write(
    *,
    next_model: int,
    next_session: int,
    placement: Placement,
    sessions: Iterable[SessionRecord],
    models: Iterable[ModelRecord],
    leaving: Iterable[DeletedModel] = (),
    locks: Locks = NO_LOCKS,
    closed: bool = False,
    curves: Curves | None = None,
) -> Iterator[Payload]:
    """Yield the snapshot in chunks, each of which exceeds `CHUNK_BYTES` by at most one record."""

    def records() -> Iterator[pb.CatalogueRecord]:
        header = pb.CatalogueHeader(
            format=FORMAT if curves or placement.replicas else PREVIOUS_FORMAT,
            next_model=next_model,
            next_session=next_session,
            next_move=placement.next_move,
            directory=placement.directory,
            closed=closed,
            last_lock_token=locks.last_token,
            facts=protos.from_facts(placement.facts),
            absences=messages.build(pb.Absences, placement.absences) if placement.absences.nodes else None,
            replicas=placement.replicas,
        )
        yield pb.CatalogueRecord(header=header)
        for node in placement.nodes.values():
            yield pb.CatalogueRecord(node=protos.from_node(node))
        for move in placement.moves.values():
            yield pb.CatalogueRecord(move=messages.build(pb.MoveRecord, move))
        for leftover in placement.leftovers:
            yield pb.CatalogueRecord(leftover=messages.build(pb.LeftoverRecord, leftover))
        for group, replica in placement.next_replica.items():
            yield pb.CatalogueRecord(next_replica=pb.NextReplica(group=group, replica=replica))
        for group, members in placement.groups.items():
            yield pb.CatalogueRecord(members=protos.from_members(group, members))
        for token in placement.tokens.values():
            yield pb.CatalogueRecord(token=protos.from_token(token))
        for session in sessions:
            yield pb.CatalogueRecord(session=_from_session(session))
        for model in models:
            yield pb.CatalogueRecord(model=_from_model(model))
        for gone in leaving:
            yield pb.CatalogueRecord(leaving=messages.build(pb.LeavingRecord, gone))
        for claim in locks.claims():
            yield pb.CatalogueRecord(claim=messages.build(pb.ClaimRecord, claim))
        for barrier in locks.barriers.values():
            yield pb.CatalogueRecord(barrier=messages.build(pb.PassBarrier, barrier))
        for run, scalars in (curves or {}).items():
            yield pb.CatalogueRecord(scalars=messages.build(pb.AddScalars, AddScalars(run, scalars)))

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

    The snapshot's checksums have already been verified, so data that cannot be parsed is not corrupt. It raises
    `UnknownFormat`.
    """
    records = _records(chunks)
    first = next(records, None)
    if first is None or first.WhichOneof("kind") != "header":
        raise UnknownFormat("the catalogue snapshot does not begin with a header")
    header = first.header
    if header.format not in READABLE:
        raise UnknownFormat(f"the catalogue snapshot has format {header.format}; this release reads {READABLE}")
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
    curves = {}
    for record in records:
        match record.WhichOneof("kind"):
            case "node":
                nodes.append(protos.to_node(record.node))
            case "session":
                sessions.append(_to_session(record.session))
            case "model":
                models.append(_to_model(record.model))
            case "leaving":
                leaving.append(messages.read(DeletedModel, record.leaving))
            case "move":
                moves.append(messages.read(Move, record.move))
            case "leftover":
                leftovers.append(messages.read(Leftover, record.leftover))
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
            case "scalars":
                curves[record.scalars.run] = messages.read(AddScalars, record.scalars).scalars
            case kind:
                raise UnknownFormat(f"the catalogue snapshot has an unexpected record: {kind}")
    placement = Placement(
        nodes={node.node: node for node in nodes},
        moves={move.move: move for move in moves},
        leftovers=tuple(leftovers),
        groups=groups,
        next_replica=next_replica,
        next_move=header.next_move or 1,
        directory=header.directory or 1,
        tokens=tokens,
        facts=messages.read(ClusterFacts, header.facts),
        absences=messages.read(Absences, header.absences),
        replicas=header.replicas,
    )
    return CatalogueContents(
        next_model=header.next_model,
        next_session=header.next_session,
        placement=placement,
        sessions=sessions,
        models=models,
        leaving=leaving,
        locks=Locks(header.last_lock_token, {name: tuple(queue) for name, queue in queues.items()}, barriers),
        closed=header.closed,
        curves=curves,
    )


def _records(chunks: Iterable[Payload]) -> Iterator[pb.CatalogueRecord]:
    held = bytearray()
    for chunk in chunks:
        held += chunk
        start = 0
        while len(held) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(held, start)
            if length > RECORD_BYTES_MAX:
                raise UnknownFormat(
                    f"the catalogue snapshot has a record of {length} bytes; the limit is {RECORD_BYTES_MAX}"
                )
            end = start + _LENGTH.size + length
            if len(held) < end:
                break
            yield pb.CatalogueRecord.FromString(bytes(held[start + _LENGTH.size : end]))
            start = end
        del held[:start]
    if held:
        raise UnknownFormat(f"the catalogue snapshot has {len(held)} bytes after its last record")


def _from_session(session: SessionRecord) -> pb.SessionRecord:
    answers = [pb.SessionAnswer(sequence=number, result=_from_answer(answer)) for number, answer in session.answers]
    return messages.build(pb.SessionRecord, session, answers=answers)


def _to_session(record: pb.SessionRecord) -> SessionRecord:
    answers = tuple((one.sequence, _to_answer(one.result)) for one in record.answers)
    return messages.read(SessionRecord, record, answers=answers)


def _from_answer(answer: CommandResult) -> pb.CatalogueResult:
    return messages.build(pb.CatalogueResult, answer, view=pb.View(number=answer.view), holder=str(answer.holder))


def _to_answer(result: pb.CatalogueResult) -> CommandResult:
    return messages.read(CommandResult, result, view=result.view.number, holder=int(result.holder or 0))


def _from_model(model: ModelRecord) -> pb.ModelRecord:
    return pb.ModelRecord(
        description=protos.from_model(model),
        created=sorted(model.created),
        initialization_session=model.initialization.session,
        pin=None if model.pin is None else messages.build(pb.PinRecord, model.pin),
        loaded=None if model.loaded is None else messages.build(pb.LoadedRecord, model.loaded),
        rounds=[messages.build(pb.RoundRecord, one) for one in model.rounds],
    )


def _to_model(record: pb.ModelRecord) -> ModelRecord:
    description = record.description
    return messages.read(
        ModelRecord,
        description,
        spec=spec_from_proto(description.spec),
        leases=tuple(Lease(one.lease_epoch, one.session, one.held) for one in description.ranks),
        created=frozenset(record.created),
        initialization=InitializationLease(description.initialization_epoch, record.initialization_session),
        pin=messages.read(PinRecord, record.pin) if record.HasField("pin") else None,
        loaded=messages.read(CheckpointOrigin, record.loaded) if record.HasField("loaded") else None,
        rounds=tuple(messages.read(RoundRecord, one) for one in record.rounds),
    )
