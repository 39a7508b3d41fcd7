"""Helpers that run a simulated ledger under one fault and record elections and commits.

Each run has load before, during and after the fault. The simulator then checks that no acknowledged command is lost or
applied twice, that histories are linearizable and that replicas are equal. Times are virtual milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import NodeId, Status
from paramserver.consensus.runtime.interface import Committed
from paramserver.consensus.simulation.case import spread_groups
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions, small_runtime_options
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.ledger import encode
from paramserver.consensus.simulation.load import LedgerLoad
from paramserver.consensus.simulation.network import Wire
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS

TIMEOUT_MS = small_runtime_options().raft.election_timeout_ms
ELECTION_MS = 1200
"""An upper limit for an election on a healthy network, including the longest campaign delay."""
PROBE_MS = 4
STEADY = 1 << 30
"""The client ID that `propose_steadily` uses. No other client has it."""


@dataclass
class Run:
    """A simulated ledger cluster and the observations made during its run."""

    cluster: Cluster
    load: LedgerLoad
    report: Report = field(init=False)
    seen: list[tuple[int, NodeId, int]] = field(default_factory=list)
    """One (time in ms, leader's node, term) tuple per leader change."""
    commits: list[int] = field(default_factory=list)
    """The times, in ms, at which the commit index advanced."""
    committed: int = 0

    def at(self, ms: int, action: Callable[[], None]) -> None:
        self.cluster.scheduler.at(ms * MS, action)

    @property
    def now_ms(self) -> int:
        return self.cluster.scheduler.now_us // MS

    def leader(self) -> SimulatedNode:
        node = self.cluster.leader_of(1)
        assert node is not None
        return self.cluster.nodes[node]

    def followers(self) -> list[SimulatedNode]:
        leader = self.leader()
        return [node for node in self.cluster.nodes.values() if node is not leader]

    def status(self, node: SimulatedNode) -> Status | None:
        handle = node.handles.get(1)
        return handle.status().core if handle is not None else None

    def watch(self, observe: Callable[[], None], every_ms: int = PROBE_MS) -> None:
        def again() -> None:
            observe()
            self.cluster.scheduler.after(every_ms * MS, again)

        again()

    def check_leaders(self) -> None:
        node = self.cluster.leader_of(1)
        if node is not None:
            status = self.status(self.cluster.nodes[node])
            assert status is not None
            if status.commit_index > self.committed:
                self.committed = status.commit_index
                self.commits.append(self.now_ms)
            if not self.seen or self.seen[-1][1:] != (node, status.term):
                self.seen.append((self.now_ms, node, status.term))

    def elections(self, from_ms: int, to_ms: int = 1 << 60) -> list[tuple[int, NodeId, int]]:
        return [event for event in self.seen if from_ms < event[0] <= to_ms]

    def term(self) -> int:
        """Return the highest term of any replica."""
        statuses = [self.status(node) for node in self.cluster.nodes.values()]
        return max(status.term for status in statuses if status is not None)

    def acknowledged(self, from_ms: int, to_ms: int) -> int:
        lines = self.load._histories[1]._lines.values()
        return sum(from_ms * MS <= line.acknowledged_us < to_ms * MS for line in lines)

    def propose_steadily(self) -> None:
        """Propose commands back to back at the current leader. Ordinary clients lose time on unavailable nodes."""
        number = 1

        def answered(outcome: object) -> None:
            nonlocal number
            number += isinstance(outcome, Committed)
            self.cluster.scheduler.after(5 * MS, propose)

        def propose() -> None:
            node = self.cluster.leader_of(1)
            if node is None:
                self.cluster.scheduler.after(5 * MS, propose)
                return
            payload = encode(STEADY, number, b"")
            self.cluster.nodes[node].handles[1].propose(payload, crc32c(payload), answered)

        propose()

    def longest_gap(self, from_ms: int, to_ms: int) -> int:
        """The longest time without a commit."""
        times = [from_ms, *(ms for ms in self.commits if from_ms < ms < to_ms), to_ms]
        return max(after - before for before, after in pairwise(times))

    def run(self, faulty: tuple[int, int], *, during: bool = True) -> Run:
        """Run the simulation and check that writes were acknowledged before and after the fault.

        `faulty` is the fault's start and end time. If `during` is true, writes must also succeed in that interval.
        """
        self.watch(self.check_leaders)
        self.report = self.cluster.run()
        self.report.raise_if_failed()
        assert self.acknowledged(0, faulty[0]), "no load before"
        assert not during or self.acknowledged(*faulty), "no load during"
        assert self.acknowledged(faulty[1], 1 << 40), "no load after"
        return self


def prepare(
    plan: Sequence[Fault] = (),
    *,
    seed: int = 1,
    nodes: int = 3,
    replicas: int = 0,
    profile: Profile | None = None,
    load_ms: int = 3000,
    clients: int = 3,
    options: SimulationOptions | None = None,
    wire: Wire | None = None,
) -> Run:
    ids = tuple(range(1, nodes + 1))
    load = LedgerLoad(seed=seed, clients=clients, commands=3)
    cluster = Cluster(
        seed=seed,
        nodes=ids,
        groups=spread_groups(ids, (1,), replicas or nodes),
        application=load,
        profile=profile or Profile(),
        plan=tuple(plan),
        options=replace(options or SimulationOptions(), load_ms=load_ms, heal_some=False, keep_trace=True),
        wire=wire,
        administrator=True,
    )
    return Run(cluster, load)


def fault(kind: FaultKind, at_ms: int, for_ms: int, **rest: object) -> Fault:
    return Fault(at_ms=at_ms, kind=kind, for_ms=for_ms, **rest)  # type: ignore[arg-type]


def of_leader(kind: FaultKind, at_ms: int, for_ms: int, amount: int = 0) -> Fault:
    """Return a fault that hits the current leader of group 1."""
    return fault(kind, at_ms, for_ms, leader_of=1, amount=amount)


SMALL_SNAPSHOTS = SimulationOptions(
    runtime=replace(small_runtime_options(), snapshot_log_bytes_min=4096, keep_bytes_max=0), snapshot_chunk_bytes=1024
)


def lagging(
    plan: Sequence[Fault] = (), *, seed: int = 1, profile: Profile | None = None, wire: Wire | None = None
) -> Run:
    """Prepare a run in which a follower is down for so long that it needs a snapshot."""
    run = prepare(plan, seed=seed, profile=profile, options=SMALL_SNAPSHOTS, load_ms=3500, clients=5, wire=wire)
    follower_away(run, 700)
    return run


def follower_away(run: Run, from_ms: int) -> None:
    """Kill one follower at `from_ms` and restart it at 1,700 ms."""

    def away() -> None:
        victim = run.followers()[0]
        victim.kill("killed, for long")
        run.at(1700, victim.start)

    run.at(from_ms, away)
