"""Exchange small, opaque messages between a group's replicas, outside the log.

The server code that uses the group (its `GroupListener`) creates and receives these messages. There are two kinds. A
*note* is attached to a response that a follower sends to its leader anyway. A *report* is a separate message.

Both kinds pass only between a leader and its followers, and are dropped if the term has changed. Their size is limited,
and delivery is not guaranteed.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import AppendResponse, Core, HeartbeatResponse, ReplicaId
from paramserver.consensus.runtime.interface import GroupListener
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.transport.interface import Report, TransportMessage


class PiggybackedNotes:
    """The sender of one replica's reports, and the receiver of its notes and reports."""

    __slots__ = ("_listener", "_replica", "_send", "_services")

    def __init__(
        self,
        services: Services,
        *,
        replica: ReplicaId,
        listener: GroupListener,
        send: Callable[[TransportMessage], None],
    ) -> None:
        self._services = services
        self._replica = replica
        self._listener = listener
        self._send = send

    def send_report(self, core: Core, to: ReplicaId, content: bytes) -> None:
        if len(content) > self._services.options.note_bytes_max:
            self._services.dropped["note_too_long"] += 1
            return
        term, incarnation = core.status().term, self._services.incarnation
        self._send(Report(sender=self._replica, to=to, term=term, incarnation=incarnation, content=content))

    def handle_note(self, core: Core, message: AppendResponse | HeartbeatResponse, note: bytes) -> None:
        """Deliver a follower's note to the listener, if this replica is the leader of that term."""
        if core.leads(message.sender, message.term):
            self._listener.noted(message.sender, note)

    def handle_report(self, core: Core, report: Report) -> None:
        """Deliver a report to the listener, if its sender is this replica's current leader or follower."""
        status = core.status()
        known = core.leads(report.sender, report.term)
        if report.to == self._replica and report.term == status.term and (known or report.sender == status.leader):
            self._listener.noted(report.sender, report.content)
        else:
            self._services.dropped["report_unexpected"] += 1
