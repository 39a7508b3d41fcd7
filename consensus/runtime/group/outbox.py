"""Address a group's outgoing messages and queue them for sending.

For each message, this module looks up the destination node and chooses the channel. A response to the leader may also
carry a *note*, which is a small opaque payload from the group's listener (see `piggyback.py`).

A message to a replica on an unknown node is dropped and counted. An oversized note is omitted and counted.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import AppendRequest, AppendResponse, GroupId, HeartbeatResponse, ReplicaId
from paramserver.consensus.runtime.group.members import ReplicaLocations
from paramserver.consensus.runtime.interface import GroupListener
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.codec import carried_bytes
from paramserver.consensus.transport.interface import Channel, Envelope, SnapshotChunk, TransportMessage

PRIORITY_BYTES_MAX = 16 << 10
"""The largest append request that may use the control channel. It is too small to delay a heartbeat."""
NOTE_CARRIERS = (AppendResponse, HeartbeatResponse)
_BULKY = (AppendRequest, SnapshotChunk)


def channel_of(message: TransportMessage) -> Channel:
    """Return the usual channel of the message. `Outbox` makes an exception for priority groups.

    Snapshot chunks and append requests use the bulk channel. That includes append requests without entries, so that all
    append requests stay in order. All other messages use the control channel, where they never wait behind large
    payloads (C3 control-apart, bug: control_over_bulk).
    """
    return Channel.BULK if isinstance(message, _BULKY) else Channel.CONTROL


class Outbox:
    """The sender of one group's messages."""

    __slots__ = ("_bulk_until", "_group", "_listener", "_locations", "_services")

    def __init__(
        self, services: Services, *, group: GroupId, locations: ReplicaLocations, listener: GroupListener
    ) -> None:
        self._services = services
        self._group = group
        self._locations = locations
        self._listener = listener
        self._bulk_until: dict[ReplicaId, tuple[int, int]] = {}
        """In a priority group, the (term, last index) of each peer's unacknowledged requests on the bulk channel."""

    def acknowledged(self, response: AppendResponse) -> None:
        awaited = self._bulk_until.get(response.sender)
        if awaited is not None and (response.term, response.match_index) >= awaited:
            del self._bulk_until[response.sender]

    def send(self, message: TransportMessage) -> None:
        node = self._locations.node_of(message.to)
        if not node:
            self._services.dropped["peer_without_node"] += 1
            return
        note = b""
        if isinstance(message, NOTE_CARRIERS):
            note = self._listener.note()
            if len(note) > self._services.options.note_bytes_max:
                self._services.dropped["note_too_long"] += 1
                note = b""
        if self._group in self._services.options.priority_groups and isinstance(message, AppendRequest):
            channel = self._priority_channel(message)
        else:
            channel = channel_of(message)
        self._services.send(node, channel, Envelope(self._group, message, note))

    def _priority_channel(self, message: AppendRequest) -> Channel:
        """Keep a priority group's small requests off the bulk channel, where megabytes may be buffered ahead of them.

        They still follow the group's own large requests there, because the peer would reject one that arrived early.
        """
        if message.to not in self._bulk_until and carried_bytes(message) <= PRIORITY_BYTES_MAX:
            return Channel.CONTROL
        self._bulk_until[message.to] = message.term, message.previous_index + len(message.entries)
        return Channel.BULK
