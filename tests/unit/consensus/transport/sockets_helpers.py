"""Builders for heartbeats and append requests from replica 2 to replica 1."""

from crc32c import crc32c

from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind, Heartbeat
from paramserver.consensus.transport.interface import Envelope


def heartbeat_envelope(round_: int, to: int = 1) -> Envelope:
    return Envelope(1, Heartbeat(sender=2, to=to, term=1, incarnation=1, commit=0, round=round_))


def append(index: int, *payloads: bytes) -> Envelope:
    entries = tuple(
        Entry(1, at, EntryKind.NORMAL, payload, crc32c(payload)) for at, payload in enumerate(payloads, start=index)
    )
    return Envelope(
        1,
        AppendRequest(
            sender=2,
            to=1,
            term=1,
            incarnation=1,
            previous_index=index - 1,
            previous_term=1,
            commit=0,
            entries=entries,
        ),
    )
