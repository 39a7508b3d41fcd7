"""Kinds of faults, and faults as values.

Invariants: a fault holds everything that is needed to carry it out again, so that a plan can be shortened and run
again; which node leads is looked up when the fault is carried out. Must not know: how faults are drawn (plans.py),
carried out and undone (fault_injector.py).
"""

from __future__ import annotations

from enum import Enum

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId


class FaultKind(Enum):
    KILL = "kill"
    """The process ends at once; what it wrote stays in the page cache."""
    KILL_POWER = "kill, restart, power cut"
    """The process ends and restarts at once. It recovers data that was never synced, and then the machine loses
    power."""
    POWER = "power cut"
    """The machine ends: what was not synced is lost, or torn."""
    POWER_DURING_IO = "power cut during io"
    """The same, in the middle of one of the next IO calls."""
    RESTART_ALL = "everything restarts"
    """All processes, or all machines, end at the same moment and come back together (fault: a power cut of the whole
    cluster, everything restarts at once)."""
    SYNC_FAILS = "failing sync"
    """The next sync fails; the process must end by itself."""
    WRITE_FAILS = "failing io"
    """One of the next IO calls fails; the process must end by itself, or do without."""
    PAUSE = "pause"
    """SIGSTOP, then SIGCONT; connections stand."""
    STALL = "stalled loop"
    """The host's thread hangs; the disk and the worker threads go on (fault: a stalled event loop)."""
    CLOCK = "clock drift"
    """The monotonic clock runs too fast or too slow for a while."""
    CLOCK_JUMP = "clock jump"
    """The clock is suddenly later, by up to hours, as after a suspended machine. A monotonic one never goes back, and
    nothing here reads another."""
    CUT = "cut"
    """Nothing passes on some links, in the given direction; connections stand until a keepalive notices."""
    RESET = "reset"
    """Connections close, and come back."""
    CLOG = "clog"
    """What is sent over some links is late."""
    SLOW_DISK = "slow disk"
    FULL_DISK = "full disk"
    """Files can't grow beyond what they are now, and a little."""
    FLIP = "bit flip"
    """The process ends, and a bit of its durable data is flipped before it comes back."""
    MISDIRECT = "misdirected write"
    """The process ends, and a batch of its log is at another place when it comes back."""
    SNAPSHOT = "snapshot"
    """A snapshot is due now."""
    RECEIVER = "receiver struck"
    """The next node that is sent a piece of a snapshot ends in the middle of it (fault: a snapshot transfer that is
    cut)."""
    CLIENTS = "client crash"
    """Some clients crash, and never repeat their requests."""
    TRANSFER = "transfer"
    """A leader is told to hand over."""
    MEMBERS = "membership change"
    """An administrator changes who belongs to a group."""
    SPLIT = "cut along majorities"
    """The voters of a group's old configuration are cut off from those of the new one."""
    LAST_COPIES = "last copies"
    """A minority is cut off for a moment. Then a replica is damaged that holds entries acknowledged meanwhile, and the
    leader ends."""
    WIPE = "wiped disk"
    """The machine ends, and its disk is empty when it comes back: its replicas are removed and made anew."""


LINK_KINDS = frozenset({FaultKind.CUT, FaultKind.RESET, FaultKind.CLOG})


class Moment(Enum):
    """The event that a fault waits for."""

    ELECTION = "its election"
    JOINT = "a joint configuration"
    """The leader appended it, and no other replica has it yet."""
    FINAL = "the end of a joint configuration"
    """The leader appended the configuration that follows it."""


DAMAGE_KINDS = frozenset({FaultKind.FLIP, FaultKind.MISDIRECT, FaultKind.WIPE})
"""At most a minority of each group's voters may be hit by these at any time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """`leader_of`: the fault hits the node that leads this group, in addition to `nodes`. `links` are (from, to).
    `for_ms`: the fault is undone after this time (the process restarts or resumes, the link is healed)."""

    at_ms: int
    kind: FaultKind
    for_ms: int
    nodes: tuple[NodeId, ...] = ()
    leader_of: GroupId | None = None
    links: tuple[tuple[NodeId, NodeId], ...] = ()
    ambush_ms: int | None = None
    """If set, the fault waits from `at_ms` on for the next `moment` of the group `leader_of`, and comes this long after
    it."""
    moment: Moment = Moment.ELECTION
    amount: int = 0
    """IO calls until a power cut or an error; extra delay in ms of a clogged link or a slow disk; drift in ppm; ms
    of a jump; free bytes of a full disk; anything else that the kind draws from."""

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
