"""Handle requests to change a group's membership or to transfer its leadership.

A planned transfer has two phases (C6 planned-transfer). First the leader *drains*: the server code that uses the group
stops accepting work and proposes the work that it already has. Then the consensus core transfers leadership.

Invariants:

* Each request gets exactly one outcome, and the number of pending requests is limited.
* Leadership is transferred to one replica at a time.
* Draining has a time limit.
* If the `GroupListener` is told that a transfer has started, it is also told when the transfer ends. This includes
  transfers that the core starts on its own.

All methods run on the event loop thread, inside `NodeRuntime.event_scope`, while the replica is running.
"""

from __future__ import annotations

from paramserver.consensus.core.errors import Busy, MembershipRefused, NotLeader, TransferRefused
from paramserver.consensus.core.interface import Core, MembershipChange, ReplicaId, Role, Status
from paramserver.consensus.runtime.group.requests import (
    MembershipDone,
    PendingMembershipChanges,
    PendingTransfers,
    TransferDone,
)
from paramserver.consensus.runtime.interface import GroupListener, Refused, Transferred
from paramserver.consensus.runtime.options import RuntimeOptions


class PlannedTransfer:
    """The draining phase that precedes a leadership transfer. The listener is the server code that drains."""

    __slots__ = ("_elapsed_ms", "_listener", "_term", "_to", "_told")

    def __init__(self, listener: GroupListener) -> None:
        self._listener = listener
        self._to: ReplicaId = 0
        self._term = 0
        self._elapsed_ms = 0
        self._told: ReplicaId = 0
        """The transfer target that was last reported to the listener, or 0 for none."""

    @property
    def draining(self) -> bool:
        """Whether a transfer is waiting for the listener to finish its work."""
        return self._to != 0

    def has_drained_for(self, drain_ms: int) -> bool:
        """Return whether the listener's time is up. Further commands would keep the successor from catching up."""
        return self._to != 0 and self._elapsed_ms >= drain_ms

    def begin(self, to: ReplicaId, term: int) -> None:
        """Start draining. The caller has checked that the core would accept this transfer in this term."""
        self._to, self._term, self._elapsed_ms = to, term, 0
        self._tell(to)

    def tick(self, elapsed_ms: int) -> None:
        self._elapsed_ms += elapsed_ms

    def update(self, core: Core, status: Status, options: RuntimeOptions) -> None:
        """Start the core's transfer once the listener has drained and the successor has caught up, or time is up."""
        leads = status.role is Role.LEADER
        if self._to and not (leads and status.term == self._term):
            self._to = 0
        if self._to and self._may_start(core, options):
            to, self._to = self._to, 0
            try:
                core.transfer(to)
            except NotLeader, TransferRefused:
                # The transfer became impossible during draining. `PendingTransfers` rejects the pending requests.
                self._tell(0)
            else:
                self._tell(to)
        elif not self._to:
            self._tell(status.transferee if leads else 0)

    def _may_start(self, core: Core, options: RuntimeOptions) -> bool:
        # The core gives up after one election timeout, which is too short for the queue in front of a busy disk.
        position = core.positions().get(self._to)
        lacking_bytes = 0 if position is None else core.bytes_above(position)
        if lacking_bytes > options.burst_bytes // 64 and self._elapsed_ms < options.catch_up_ms:
            return False
        return self._elapsed_ms >= options.drain_ms or self._listener.drained()

    def _tell(self, to: ReplicaId) -> None:
        if to != self._told:
            self._told = to
            self._listener.handing_over(to)


class AdminRequests:
    """The pending membership changes and leadership transfers of one replica."""

    __slots__ = ("_options", "_replica", "handover", "memberships", "transfers")

    def __init__(self, replica: ReplicaId, listener: GroupListener, options: RuntimeOptions) -> None:
        self._replica = replica
        self._options = options
        self.memberships = PendingMembershipChanges()
        self.transfers = PendingTransfers()
        self.handover = PlannedTransfer(listener)

    def change(self, core: Core, change: MembershipChange, done: MembershipDone) -> None:
        """Propose a membership change. If it is rejected immediately, `done` is called before this returns."""
        led_term = core.status().term
        if len(self.memberships.waiting) >= self._options.orders_max:
            done(Refused(self._replica, led_term, busy=True, reason="too many membership changes are pending"))
            return
        try:
            term, index = core.propose_membership(change)
        except NotLeader as error:
            done(Refused(error.leader, error.term, reason=str(error)))
            return
        except MembershipRefused as error:
            done(Refused(self._replica, led_term, busy=error.later, reason=str(error)))
            return
        except Busy as error:
            done(Refused(self._replica, led_term, busy=True, reason=str(error)))
            return
        self.memberships.add(change, done, led_term=led_term, term=term, index=index)

    def transfer(self, core: Core, to: ReplicaId, done: TransferDone) -> None:
        """Transfer leadership to replica `to`. An immediate rejection calls `done` before this returns."""
        status = core.status()
        if status.role is Role.LEADER and to == self._replica:
            done(Transferred(self._replica, status.term))
            return
        if self.transfers.target not in (0, to):
            reason = f"leadership is being transferred to replica {self.transfers.target}"
            done(Refused(self._replica, status.term, busy=True, reason=reason))
            return
        if len(self.transfers.waiting) >= self._options.orders_max:
            done(Refused(self._replica, status.term, busy=True, reason="too many leadership transfers are pending"))
            return
        if not self.transfers.target:
            problem = core.transfer_problem(to)
            if problem:
                leader = self._replica if status.role is Role.LEADER else status.leader
                done(Refused(leader, status.term, reason=problem))
                return
            core.wake()
            self.handover.begin(to, status.term)
        self.transfers.add(to, status.term, done)

    def tick(self, elapsed_ms: int) -> None:
        if not self.handover.draining:
            self.transfers.tick(elapsed_ms)
        self.handover.tick(elapsed_ms)

    def update(self, core: Core, status: Status) -> None:
        """Complete the requests whose outcome is now known. Call this whenever the core's status may have changed."""
        self.memberships.update(status)
        self.handover.update(core, status, self._options)
        if not self.handover.draining:
            self.transfers.update(core.status(), give_up_ms=self._options.transfer_ms)

    def stop(self, term: int) -> None:
        """Complete all pending requests, because the replica is stopping."""
        self.memberships.stop()
        self.transfers.stop(term)
