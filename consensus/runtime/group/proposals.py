"""Accept a group's commands into its log, delay them while a follower lags, or reject them.

Invariants:

* Commands enter the log in the order in which they were accepted.
* Every command gets exactly one outcome, and a rejection is immediate.
* Delayed and uncommitted commands together stay within `uncommitted_bytes_max`.

`pacing.py` decides when a delayed command may enter the log. Delaying it has no bearing on safety.
"""

from __future__ import annotations

from collections import deque

from paramserver.consensus.core.errors import Busy, NotLeader
from paramserver.consensus.core.interface import Core, Payload, ReplicaId, Role
from paramserver.consensus.core.replica.log import payload_bytes
from paramserver.consensus.runtime.group.requests import Done, PendingProposals
from paramserver.consensus.runtime.interface import Refused, Unknown
from paramserver.consensus.runtime.services import Services


class ProposalQueue:
    """The commands that one replica has accepted and not yet applied."""

    def __init__(self, services: Services, replica: ReplicaId) -> None:
        self._services = services
        self._replica = replica
        self.proposals = PendingProposals()
        self.delayed: deque[tuple[Payload, int, Done]] = deque()
        self._delayed_bytes = 0
        self.admitted_bytes = 0
        """The total size of the commands that have entered the log."""
        self.paced = False
        """Whether large commands must wait for `admit_next`."""

    def rejection(self, core: Core, size: int, *, urgent: bool, busy: bool) -> Refused | None:
        """Return the reason why this node cannot take a command of that size now, or None."""
        options, writer = self._services.options, self._services.writer
        if size > options.proposal_bytes_max:
            self._services.dropped["proposal_too_long"] += 1
            return Refused(0, core.status().term)
        if busy or len(self.proposals) + len(self.delayed) >= options.proposals_max:
            return Refused(self._replica, core.status().term, busy=True)
        if writer.full() and not (urgent and size <= options.small_command_bytes and writer.space.takes_urgent):
            status = core.status()
            if status.role is not Role.LEADER:
                return Refused(status.leader, status.term)  # The leader's disk may have space.
            return Refused(self._replica, status.term, full=True, reason="the disk is full")
        return None

    def propose(self, core: Core, payload: Payload, crc: int, done: Done, *, urgent: bool) -> None:
        """Append or delay a command. An `urgent` command takes the delayed commands along."""
        options, size = self._services.options, payload_bytes(payload)
        if urgent:
            self.admit_all(core)
        try:
            if self.delayed or (self.paced and not urgent and size > options.small_command_bytes):
                pending = core.uncommitted_bytes() + self._delayed_bytes
                if pending and pending + size > options.raft.uncommitted_bytes_max:
                    raise Busy(pending, options.raft.uncommitted_bytes_max)
                self.delayed.append((payload, crc, done))
                self._delayed_bytes += size
            else:
                self._append(core, payload, crc, done)
        except NotLeader as error:
            done(Refused(error.leader, error.term))
        except Busy as error:
            done(Refused(self._replica, core.status().term, busy=True, reason=str(error)))

    def admit_next(self, core: Core) -> bool:
        """Append the oldest delayed command. Return False if there is none, or if the core cannot take it now."""
        if not self.delayed:
            return False
        with self._services.event_scope():
            try:
                self._append(core, *self.delayed[0])
            except NotLeader, Busy:
                return False
            self._delayed_bytes -= payload_bytes(self.delayed.popleft()[0])
            return True

    def admit_all(self, core: Core) -> None:
        while self.admit_next(core):
            pass

    def _append(self, core: Core, payload: Payload, crc: int, done: Done) -> None:
        self.proposals.add(*core.propose(payload, crc), done)
        self.admitted_bytes += payload_bytes(payload)

    def forget(self, term: int) -> None:
        """Complete all commands with `Unknown`, because this replica no longer serves as the leader of `term`."""
        delayed, self.delayed, self._delayed_bytes, self.paced = self.delayed, deque(), 0, False
        self.proposals.forget()
        for _, _, done in delayed:
            done(Unknown(term, 0))
