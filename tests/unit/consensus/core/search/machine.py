"""Run one real core on a simulated machine that takes one input at a time.

The explorer and the random driver both act on a replica only through `Machine.run`, and observe it only through the
`Outcome`. A machine is deterministic, so the same state and input always give the same outcome.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.consensus.core.errors import Busy, MembershipRefused, NotLeader, TransferRefused
from paramserver.consensus.core.interface import (
    AnyMessage,
    Configuration,
    MembershipChange,
    ReadResult,
    ReplicaId,
    ReplicaReport,
    Role,
    SnapshotMeta,
    SnapshotOffer,
)
from tests.unit.consensus.core.harness import Host


@dataclass(frozen=True, slots=True, eq=False)
class Input:
    """A call of the `Machine` method named `action`. Inputs compare by identity, which keeps lookups fast."""

    replica: ReplicaId
    action: str
    arguments: tuple = ()

    def __str__(self) -> str:
        return f"replica {self.replica}: {self.action}({', '.join(map(repr, self.arguments))})"


def delivery(message: AnyMessage) -> Input:
    return Input(message.to, "receive", (message,))


class Voters(NamedTuple):
    """The part of a configuration that decides quorums."""

    new: tuple[ReplicaId, ...]
    old: tuple[ReplicaId, ...]

    @staticmethod
    def of(configuration: Configuration) -> Voters:
        return Voters(configuration.voters, configuration.outgoing)

    def is_quorum(self, replicas: set[ReplicaId]) -> bool:
        """Return whether the replicas decide. This deliberately avoids quorum.py, which is the code being checked."""
        return all(2 * len(replicas.intersection(voters)) > len(voters) for voters in self if voters)


class View(NamedTuple):
    """What the laws see of a replica."""

    term: int
    role: Role
    leader: ReplicaId
    commit_index: int
    compacted: int
    """The index of the entry before `log`."""
    log: tuple[tuple[int, int], ...]
    """The (term, CRC) of each entry in memory."""
    stored: frozenset[tuple[int, int]]
    """The (index, term) of each entry on disk. It includes lost entries, because they may have been acknowledged."""
    stored_snapshot: int
    voters: Voters
    report: ReplicaReport


class Outcome(NamedTuple):
    sent: tuple[Input, ...]
    """The deliveries of the messages that the replica sent."""
    reads: tuple[ReadResult, ...]
    view: View


class Machine:
    """A host that completes its writes immediately, unless its disk is slow. It applies entries immediately."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.slow_disk = False
        """Batches wait for a `flush` input."""
        self.snapshots_fail = False

    def run(self, one: Input) -> tuple[tuple[Input, ...], tuple[ReadResult, ...]]:
        """Pass an input to the replica. Return the deliveries of its messages, and the results of its reads."""
        with contextlib.suppress(Busy, MembershipRefused, NotLeader, TransferRefused):
            getattr(self, one.action)(*one.arguments)
        host = self.host
        self._work()
        while host.snapshot_requests:
            self._send_snapshot(host.snapshot_requests.pop(0))
            self._work()
        sent, reads = tuple(map(delivery, host.sent)), tuple(host.reads)
        host.sent, host.reads = [], []
        return sent, reads

    def _work(self) -> None:
        if self.slow_disk:
            self.host.drain()
        else:
            self.host.persist()

    def _send_snapshot(self, to: ReplicaId) -> None:
        """Send the snapshot on disk as a message, which the network may then delay, repeat or lose."""
        host, snapshot = self.host, self.host.disk.snapshot
        status = host.core.status()
        ok = snapshot is not None and snapshot.index == status.snapshot_index and not self.snapshots_fail
        if ok:
            incarnation = host.disk.incarnation
            offer = SnapshotOffer(sender=host.replica, to=to, term=status.term, incarnation=incarnation, meta=snapshot)
            host.sent.append(offer)
        host.core.snapshot_sent(to, snapshot, ok=ok)

    def view(self) -> View:
        core, disk = self.host.core, self.host.disk
        status = core.status()
        entries = map(core.entry, range(status.first_index, status.last_index + 1))
        return View(
            term=status.term,
            role=status.role,
            leader=status.leader,
            commit_index=status.commit_index,
            compacted=status.first_index - 1,
            log=tuple([(entry.term, entry.crc) for entry in entries]),
            stored=frozenset([(entry.index, entry.term) for entry in disk.entries]) | disk.lost,
            stored_snapshot=max(disk.snapshot.index if disk.snapshot else 0, disk.lost_snapshot),
            voters=Voters.of(status.configuration),
            report=core.report(),
        )

    # --- the network and the clock ----------------------------------------------------------------------------------

    def receive(self, message: AnyMessage) -> None:
        self.host.core.step(message)

    def tick(self, elapsed_ms: int, beat: bool | None = None) -> None:
        self.host.core.tick(elapsed_ms, beat=beat)

    def connection(self, peer: ReplicaId, closed: bool) -> None:
        self.host.core.connection(peer, closed=closed)

    def wake(self) -> None:
        self.host.core.wake()

    # --- clients and operators --------------------------------------------------------------------------------------

    def propose(self, payload: bytes) -> None:
        self.host.propose(payload)

    def read(self, token: int) -> None:
        self.host.core.read(token)

    def transfer(self, to: ReplicaId) -> None:
        self.host.core.transfer(to)

    def change(self, change: MembershipChange) -> None:
        self.host.core.propose_membership(change)

    def distrust(self, distrusted: bool) -> None:
        self.host.core.distrust(distrusted=distrusted)

    # --- the disk ---------------------------------------------------------------------------------------------------

    def slow_down(self, slow: bool) -> None:
        self.slow_disk = slow

    def stall(self, stalled: bool) -> None:
        self.host.core.storage(stalled=stalled)

    def fail_snapshots(self, fail: bool) -> None:
        self.snapshots_fail = fail

    def flush(self) -> None:
        if self.host.writing:
            self.host.persist_one()

    def compact(self, kept_entries: int) -> None:
        """Store a snapshot at the applied index, and release the entries that it covers, except the last few."""
        host, status = self.host, self.host.core.status()
        index = status.applied_index
        if host.writing or index <= status.snapshot_index:
            return
        snapshot = SnapshotMeta(index, host.core.entry(index).term, host.applied_configuration, "snapshot")
        keep_from = max(1, index + 1 - kept_entries)
        host.disk.take_snapshot(snapshot, keep_from=keep_from)
        host.core.compact(snapshot, keep_from=keep_from)

    def restart(self, written_batches: int = 0) -> None:
        """Crash and start again. The first `written_batches` of the writes in progress have reached the disk."""
        for ready in self.host.writing[:written_batches]:
            self.host.disk.write(ready)
        self.host.start()

    def lose_tail(self, entries: int) -> None:
        """Restart without the last acknowledged entries, as after a power cut with `--durability replicated`."""
        self.host.disk.lose_tail(entries)
        self.host.start()

    def lose_log(self, keep_up_to: int = 0) -> None:
        """Restart without the snapshot and the entries above `keep_up_to`, as after the repair of a corrupt disk."""
        self.host.disk.corrupt(keep_up_to=keep_up_to)
        self.host.start()


RESTARTS = frozenset({"restart", "lose_tail", "lose_log"})
"""The actions that end the process, and with it the replica's open reads."""
