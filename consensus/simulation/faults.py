"""Defines the kinds of faults and the `Fault` value.

A plan is the list of faults of one run. A `Fault` holds everything needed to inject it again, so a plan can be
shortened and replayed. The one exception is a fault that targets a leader, which is looked up at injection time.
`plans.py` generates faults, and `fault_injector.py` injects them.
"""

from __future__ import annotations

from enum import Enum

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId


class FaultKind(Enum):
    KILL = "kill"
    """The process is killed. Its unsynced writes survive in the page cache."""
    KILL_POWER = "kill, restart, power cut"
    """The process is killed and restarts immediately. It reads its unsynced data back from the page cache, and then the
    machine loses power.
    """
    POWER = "power cut"
    """The machine loses power. Unsynced writes are lost or torn."""
    POWER_DURING_IO = "power cut during io"
    """The machine loses power during one of the next I/O calls."""
    RESTART_ALL = "everything restarts"
    """All processes or all machines stop at the same moment and restart together (fault: a power cut of the whole
    cluster, everything restarts at once).
    """
    SYNC_FAILS = "failing sync"
    """The next sync fails, and the process must exit."""
    WRITE_FAILS = "failing io"
    """One of the next I/O calls fails. The process must exit or tolerate the failure."""
    PAUSE = "pause"
    """The process gets SIGSTOP and later SIGCONT. Its connections stay open."""
    STALL = "stalled loop"
    """The main thread hangs while the disk and worker threads continue (fault: a stalled event loop)."""
    CLOCK = "clock drift"
    """The monotonic clock runs too fast or too slow for a while."""
    CLOCK_JUMP = "clock jump"
    """The clock jumps forward by up to five hours, as after a suspend. It never jumps back, because the simulated code
    reads only the monotonic clock.
    """
    CUT = "cut"
    """Some links carry no traffic in the given direction. Connections stay open until a keepalive fails."""
    RESET = "reset"
    """Connections close and are reopened."""
    CLOG = "clog"
    """Messages on some links are delayed."""
    SLOW_DISK = "slow disk"
    FULL_DISK = "full disk"
    """The disk has little or no free space."""
    FLIP = "bit flip"
    """The process is killed, and bits of its durable data are flipped before it restarts."""
    MISDIRECT = "misdirected write"
    """The process is killed, and a batch of its log is moved to a wrong offset before it restarts."""
    SNAPSHOT = "snapshot"
    """The node is asked to take snapshots immediately."""
    RECEIVER = "receiver struck"
    """The next node to receive a snapshot chunk crashes during the transfer (fault: a snapshot transfer that is cut).
    """
    CLIENTS = "client crash"
    """Some clients crash, and never retry their requests."""
    TRANSFER = "transfer"
    """A leader is asked to transfer leadership."""
    MEMBERS = "membership change"
    """The administrator changes a group's membership."""
    SPLIT = "cut along majorities"
    """The voters of a group's old configuration are cut off from those of the new one."""
    LAST_COPIES = "last copies"
    """A minority is cut off briefly while entries commit. Then a follower with those entries is corrupted, and the
    leader is killed.
    """
    WIPE = "wiped disk"
    """The machine restarts with an empty disk. Its replicas are removed and recreated."""


LINK_KINDS = frozenset({FaultKind.CUT, FaultKind.RESET, FaultKind.CLOG})


class Moment(Enum):
    """The event that a fault waits for."""

    ELECTION = "its election"
    JOINT = "a joint configuration"
    """The leader has appended a joint configuration, and no other replica has it yet."""
    FINAL = "the end of a joint configuration"
    """The leader has appended the configuration that ends the joint configuration."""


DAMAGE_KINDS = frozenset({FaultKind.FLIP, FaultKind.MISDIRECT, FaultKind.WIPE})
"""The kinds that destroy durable data. They may affect at most a minority of each group's voters at any time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault, injected at `at_ms` and undone `for_ms` later (the process restarts or resumes, or the link heals).

    The fault affects `nodes`, and also the leader of the group `leader_of`. Each item of `links` is (from, to).
    """

    at_ms: int
    kind: FaultKind
    for_ms: int
    nodes: tuple[NodeId, ...] = ()
    leader_of: GroupId | None = None
    links: tuple[tuple[NodeId, NodeId], ...] = ()
    ambush_ms: int | None = None
    """If set, the fault is not injected at `at_ms`. From that time on, it waits for the event `moment` in the group
    `leader_of`. It is injected this many milliseconds after the event.
    """
    moment: Moment = Moment.ELECTION
    amount: int = 0
    """A parameter whose meaning depends on the kind:

    * Power cut during I/O, or I/O error: the number of I/O calls before the fault.
    * Clogged link, slow disk or clock jump: the delay or jump in milliseconds.
    * Clock drift: the drift in ppm.
    * Full disk: the number of free bytes.
    * Other kinds: a number from which random choices are derived.
    """

    def describe(self) -> str:
        parts = [self.kind.value]
        if self.nodes:
            parts.append("nodes " + " ".join(map(str, self.nodes)))
        if self.leader_of is not None:
            wait = "" if self.ambush_ms is None else f" {self.ambush_ms} ms after {self.moment.value}"
            parts.append(f"leader of group {self.leader_of}{wait}")
        if self.links:
            parts.append("links " + " ".join(f"{a}>{b}" for a, b in self.links))
        if self.amount:
            parts.append(f"amount {self.amount}")
        return f"{', '.join(parts)}, for {self.for_ms} ms"


def last_end_ms(plan: tuple[Fault, ...]) -> int:
    return max((fault.at_ms + fault.for_ms for fault in plan), default=0)
