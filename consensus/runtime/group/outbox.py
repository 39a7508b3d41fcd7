"""Address a group's outgoing messages and queue them for sending.

For each message, this module looks up the destination node and chooses the channel. A response to the leader may also
carry a *note*, which is a small opaque payload from the group's listener (see `piggyback.py`).

A message to a replica on an unknown node is dropped and counted. An oversized note is omitted and counted.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import AppendRequest, AppendResponse, GroupId, HeartbeatResponse
from paramserver.consensus.runtime.group.members import ReplicaLocations
from paramserver.consensus.runtime.interface import GroupListener
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.interface import Channel, Envelope, SnapshotChunk, TransportMessage


def channel_of(message: TransportMessage) -> Channel:
    """Return the channel on which to send the message.

    Snapshot chunks and append requests use the bulk channel. That includes append requests without entries, so that all
    append requests stay in order. All other messages use the control channel, where they never wait behind large
    payloads (C3 control-apart, bug: control_over_bulk).
    """
    return Channel.BULK if isinstance(message, AppendRequest | SnapshotChunk) else Channel.CONTROL


class Outbox:
    """The sender of one group's messages."""

    __slots__ = ("_group", "_listener", "_locations", "_services")

    def __init__(
        self, services: Services, *, group: GroupId, locations: ReplicaLocations, listener: GroupListener
    ) -> None:
        self._services = services
        self._group = group
        self._locations = locations
        self._listener = listener

    def send(self, message: TransportMessage) -> None:
        node = self._locations.node_of(message.to)
        if not node:
            self._services.dropped["peer_without_node"] += 1
            return
        note = b""
        if isinstance(message, AppendResponse | HeartbeatResponse):
            note = self._listener.note()
            if len(note) > self._services.options.note_bytes_max:
                self._services.dropped["note_too_long"] += 1
                note = b""
        self._services.send(node, channel_of(message), Envelope(self._group, message, note))
