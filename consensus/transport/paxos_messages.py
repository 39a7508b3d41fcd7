"""Encode and decode the messages of Paxos phase 1. The core checks their indexes and ballots."""

from __future__ import annotations

from paramserver.consensus.core.interface import Fetch, Prepare, Promise
from paramserver.consensus.v1 import consensus_pb2 as pb


def encode(out: pb.Envelope, message: Prepare | Promise | Fetch) -> None:
    match message:
        case Prepare():
            out.prepare.CopyFrom(pb.Prepare(transfer=message.transfer))
        case Promise():
            out.promise.CopyFrom(
                pb.Promise(
                    granted=message.granted,
                    last_index=message.last_index,
                    last_term=message.last_term,
                    sending_snapshot=message.sending_snapshot,
                )
            )
        case Fetch():
            out.fetch.CopyFrom(pb.Fetch(previous_index=message.previous_index, previous_term=message.previous_term))


def decode(envelope: pb.Envelope, incarnation: int) -> Prepare | Promise | Fetch:
    """Decode an envelope whose body is a `Prepare`, `Promise` or `Fetch`."""
    sender, to, term = envelope.from_replica, envelope.to_replica, envelope.term
    if envelope.HasField("prepare"):
        return Prepare(sender=sender, to=to, term=term, incarnation=incarnation, transfer=envelope.prepare.transfer)
    if envelope.HasField("promise"):
        promise = envelope.promise
        return Promise(
            sender=sender,
            to=to,
            term=term,
            incarnation=incarnation,
            granted=promise.granted,
            last_index=promise.last_index,
            last_term=promise.last_term,
            sending_snapshot=promise.sending_snapshot,
        )
    return Fetch(
        sender=sender,
        to=to,
        term=term,
        incarnation=incarnation,
        previous_index=envelope.fetch.previous_index,
        previous_term=envelope.fetch.previous_term,
    )
