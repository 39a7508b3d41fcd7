"""A seeded driver that injects random network and disk faults into a group of cores."""

import random

from paramserver.consensus.core.errors import Busy, NotLeader
from paramserver.consensus.core.interface import AnyMessage, Configuration, Role, SnapshotMeta
from paramserver.consensus.core.invariants import SafetyChecker
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import Host, offer

SMALL = RaftConfig(
    inflight_messages_max=4,
    append_bytes_max=12,
    inflight_bytes_max=40,
    probe_bytes_max=6,
    persist_bytes_max=15,
    committed_bytes_max=10,
    uncommitted_bytes_max=60,
    recover_after_ms=0,
)


class Chaos:
    """A group that undergoes one random event at a time. The safety properties are checked after each event."""

    config = SMALL

    def __init__(self, seed: int, size: int) -> None:
        self.random = random.Random(seed)
        configuration = Configuration(tuple(range(1, size + 1)))
        self.hosts = {
            replica: Host(replica, configuration, config=self.config, random=random.Random(seed * 10 + replica))
            for replica in configuration.voters
        }
        self.network: list[AnyMessage] = []
        self.cut: set[int] = set()
        self.checker = SafetyChecker(1)
        self.committed = 0
        self.proposed = 0
        self.installed = 0

    def collect(self, host: Host) -> None:
        host.drain()
        self.network += host.sent
        host.sent = []
        for replica in host.snapshot_requests:
            # The host streams its newest snapshot; the transfer takes one event and may fail.
            snapshot = host.disk.snapshot
            ok = snapshot is not None and self.random.random() < 0.7 and not {replica, host.replica} & self.cut
            # A deposed leader must not send its snapshot in the new leader's term.
            donor = host.protocol == "paxos" and host.core.status().vote == replica
            ok = ok and (host.role is Role.LEADER or donor)
            if ok and snapshot is not None:
                incarnation = host.disk.incarnation
                receiver = self.hosts[replica]
                receiver.step(offer(receiver, snapshot, sender=host.replica, term=host.term, incarnation=incarnation))
                self.installed += 1
            host.core.snapshot_sent(replica, snapshot, ok=ok)
        host.snapshot_requests = []

    def event(self) -> None:
        host = self.hosts[self.random.choice(list(self.hosts))]
        kind = self.random.choices(
            ["deliver", "tick", "persist", "propose", "crash", "cut", "compact", "hint"],
            [50, 20, 25, 8, 0.5, 0.5, 1, 0.5],
        )[0]
        if kind == "deliver" and self.network:
            position = self.random.randrange(0, min(len(self.network), 6))
            message = self.network[position]
            if self.random.random() > 0.2:
                del self.network[position]
            if self.random.random() > 0.1 and not {message.sender, message.to} & self.cut:
                self.hosts[message.to].step(message)
        elif kind == "tick":
            host.core.tick(self.random.randrange(1, 40))
        elif kind == "persist" and host.writing:
            host.persist_one()
        elif kind == "cut":
            self.cut = set() if self.cut else {self.random.choice(list(self.hosts))}
        else:
            self.disturb(host, kind)
        for peer in self.hosts.values():
            self.collect(peer)
        self.check()

    def disturb(self, host: Host, kind: str) -> None:
        if kind == "propose":
            self.propose(host)
        elif kind == "crash":
            # Any prefix of the queued batches may have reached the disk.
            for ready in host.writing[: self.random.randrange(0, len(host.writing) + 1)]:
                host.disk.write(ready)
            host.start()
        elif kind == "compact":
            self.compact(host)
        elif kind == "hint":
            host.core.connection(self.random.choice(list(self.hosts)), closed=self.random.random() < 0.5)

    def check(self) -> None:
        self.checker.check([host.core for host in self.hosts.values()])
        first = max(self.hosts.values(), key=lambda host: host.core.status().commit_index)
        for index in range(self.committed + 1, first.core.status().commit_index + 1):
            done = first.core.entry(index)
            holders = [host for host in self.hosts.values() if done is not None and host.disk.holds(done)]
            if done is not None and 2 * len(holders) <= len(self.hosts):
                raise AssertionError(f"entry {index} is committed, but durable on {len(holders)} only")
        self.committed = max(self.committed, first.core.status().commit_index)

    def propose(self, host: Host) -> None:
        payload = bytes([self.proposed % 251]) * self.random.randrange(0, 8)
        try:
            host.core.propose(payload, self.proposed)
            self.proposed += 1
        except (NotLeader, Busy):
            pass

    def compact(self, host: Host) -> None:
        """Make a snapshot at the applied index durable, and then compact the log."""
        index = host.core.status().applied_index
        done = host.core.entry(index)
        if done is None or host.writing:
            return
        snapshot = SnapshotMeta(index, done.term, host.core.configuration, f"{host.replica}-{index}")
        keep_from = self.random.randrange(max(1, index - 3), index + 2)
        host.disk.take_snapshot(snapshot, keep_from=keep_from)
        host.core.compact(snapshot, keep_from=keep_from)
