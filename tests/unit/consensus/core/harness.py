"""An in-memory harness for consensus cores: hosts with simulated disks, and a network of queues.

Nothing happens automatically. Each test decides what is persisted, delivered or lost, and how much time passes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.interface import (
    AnyMessage,
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    Message,
    Promise,
    Randomness,
    ReadResult,
    Ready,
    Role,
    SnapshotMeta,
    SnapshotOffer,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.protocols import CORES, PAXOS
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.runtime.options import RuntimeOptions

M = TypeVar("M", bound=Message)
THREE = Configuration((1, 2, 3))


class Lowest:
    """A source of randomness that always returns the lowest value."""

    def randrange(self, start: int, stop: int) -> int:
        return start


def entry(term: int, index: int, payload: bytes = b"", *, kind: EntryKind = EntryKind.NORMAL) -> Entry:
    return Entry(term, index, kind, payload, sum(payload))


def configuration_entry(term: int, index: int, configuration: Configuration) -> Entry:
    return entry(term, index, encode_configuration(configuration), kind=EntryKind.CONFIGURATION)


def log_of(*terms: int) -> tuple[Entry, ...]:
    """Return a log that starts at index 1 and has one entry for each of `terms`."""
    return tuple(entry(term, index + 1, b"%d.%d" % (term, index + 1)) for index, term in enumerate(terms))


def meta(index: int, term: int, configuration: Configuration = THREE) -> SnapshotMeta:
    return SnapshotMeta(index, term, configuration, f"snapshot-{index}")


@dataclass
class Disk:
    """The state that survives a crash."""

    hard_state: HardState = field(default_factory=HardState)
    entries: list[Entry] = field(default_factory=list)
    snapshot: SnapshotMeta | None = None
    incarnation: int = 0
    forgetful: bool = False
    lost: set[tuple[int, int]] = field(default_factory=set)
    """The (index, term) pairs of durable entries that were lost to corruption."""
    lost_snapshot: int = 0

    def lose_tail(self, count: int) -> None:
        """Lose up to `count` of the last entries above the snapshot, and mark the replica forgetful (W8 durability)."""
        covered = self.snapshot.index if self.snapshot else 0
        tail = [old for old in self.entries[-count:] if old.index > covered]
        self.lost = {*self.lost, *((old.index, old.term) for old in tail)}
        self.entries = self.entries[: len(self.entries) - len(tail)]
        self.forgetful = True

    def corrupt(self, *, keep_up_to: int = 0) -> None:
        """Lose the snapshot and all entries above index `keep_up_to`, and mark the replica forgetful
        (W7 forgetful-replicas).
        """
        self.lost = {*self.lost, *((old.index, old.term) for old in self.entries)}
        self.lost_snapshot = max(self.lost_snapshot, self.snapshot.index if self.snapshot else 0)
        self.snapshot = None
        self.entries = [old for old in self.entries if old.index <= keep_up_to]
        if self.entries and self.entries[0].index != 1:
            self.entries = []
        self.forgetful = True

    def write(self, ready: Ready) -> None:
        if ready.install is not None:
            self.take_snapshot(ready.install)
            self.entries = []
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state
        if ready.entries:
            if any(log_entry.stored_bytes for log_entry in ready.entries):
                raise AssertionError(f"the core asked to write entries whose payload is unloaded: {ready.entries}")
            self.entries = [old for old in self.entries if old.index < ready.entries[0].index]
            self.entries.extend(ready.entries)
        if ready.clear_forgetful:
            self.forgetful = False

    def load(self, log_entry: Entry) -> Entry | None:
        """Return the entry with its payload, or None if the payload is neither in memory nor on disk."""
        if not log_entry.stored_bytes:
            return log_entry
        return next(
            (stored for stored in self.entries if (stored.index, stored.term) == (log_entry.index, log_entry.term)),
            None,
        )

    def whole(self, message: AnyMessage) -> AnyMessage | None:
        """Return the message with its payloads loaded from disk, or None if a payload is no longer there."""
        if not isinstance(message, AppendRequest):
            return message
        entries = [self.load(log_entry) for log_entry in message.entries]
        loaded = tuple(log_entry for log_entry in entries if log_entry is not None)
        return replace(message, entries=loaded) if len(loaded) == len(entries) else None

    def take_snapshot(self, snapshot: SnapshotMeta, *, keep_from: int | None = None) -> None:
        self.snapshot = snapshot
        least = snapshot.index + 1 if keep_from is None else keep_from
        self.entries = [old for old in self.entries if old.index >= least]


class Host:
    """One core and its disk. Batches wait in `writing` until the test calls `persist`."""

    def __init__(
        self,
        replica: int = 1,
        configuration: Configuration = THREE,
        *,
        disk: Disk | None = None,
        config: RaftConfig | None = None,
        random: Randomness | None = None,
        protocol: str = "",
    ) -> None:
        self.protocol = protocol or RuntimeOptions().protocol
        self.replica = replica
        self.configuration = configuration
        self.config = config or RaftConfig()
        self.random = random or Lowest()
        self.disk = disk or Disk()
        self.start()

    def start(self) -> None:
        """Start a new incarnation from the state on disk."""
        self.disk.incarnation += 1
        self.writing: list[Ready] = []
        self.sent: list[AnyMessage] = []
        self.applied: list[Entry] = []
        self.snapshot_requests: list[int] = []
        self.reads: list[ReadResult] = []
        self.core = CORES[self.protocol](
            group=1,
            replica=self.replica,
            configuration=self.configuration,
            hard_state=self.disk.hard_state,
            entries=tuple(self.disk.entries),
            snapshot=self.disk.snapshot,
            incarnation=self.disk.incarnation,
            config=self.config,
            random=self.random,
            forgetful=self.disk.forgetful,
        )

    # --- driving ----------------------------------------------------------------------------------------------------

    def drain(self) -> list[AnyMessage]:
        """Process all pending output of the core, and return the messages that it sent."""
        outgoing_messages: list[AnyMessage] = []
        more = True
        while (ready := self.core.ready()) is not None:
            assert more, "the core has output, although it had announced none"
            more = ready.more
            outgoing_messages.extend(
                loaded for message in ready.messages if (loaded := self.disk.whole(message)) is not None
            )
            if ready.persist_number:
                self.writing.append(ready)
            for done in ready.committed:
                self.applied.append(self.disk.load(done) or done)
                observed = self.core.observable_state()
                awaited = self.core.applied(done.index)
                assert awaited or self.core.observable_state() == observed
                more |= awaited
            self.snapshot_requests.extend(ready.send_snapshot)
            self.reads.extend(ready.reads)
        self.sent.extend(outgoing_messages)
        return outgoing_messages

    def entry(self, index: int) -> Entry | None:
        """Return a log entry, loading its payload from disk if necessary."""
        log_entry = self.core.entry(index)
        return None if log_entry is None else self.disk.load(log_entry)

    @property
    def applied_configuration(self) -> Configuration:
        """The configuration at the applied index, which a snapshot at that index must contain."""
        for log_entry in reversed(self.applied):
            if log_entry.kind is EntryKind.CONFIGURATION:
                return decode_configuration(log_entry.payload)
        return self.disk.snapshot.configuration if self.disk.snapshot else self.configuration

    def persist_one(self) -> list[AnyMessage]:
        """Make the oldest batch durable, and return the messages sent as a result."""
        ready = self.writing.pop(0)
        self.disk.write(ready)
        self.core.persisted(ready.persist_number)
        if ready.install is not None:
            self.applied.clear()
            self.core.installed(ready.install)
        return self.drain()

    def persist(self) -> list[AnyMessage]:
        """Make batches durable until the core produces no more."""
        outgoing_messages = self.drain()
        while self.writing:
            outgoing_messages += self.persist_one()
        return outgoing_messages

    def step(self, *messages: AnyMessage) -> list[AnyMessage]:
        for message in messages:
            self.core.step(message)
        return self.drain()

    def tick(self, elapsed_ms: int, *, step_ms: int = 10) -> list[AnyMessage]:
        outgoing_messages = []
        for _ in range(elapsed_ms // step_ms):
            self.core.tick(step_ms)
            outgoing_messages += self.drain()
        return outgoing_messages

    def propose(self, *payloads: bytes) -> list[AnyMessage]:
        for payload in payloads:
            self.core.propose(payload, sum(payload))
        return self.drain()

    # --- scripted elections and messages ----------------------------------------------------------------------------

    def lead(self) -> Host:
        """Win the next term's election, and discard the messages sent so far."""
        self.core.tick(300)
        while self.core.status().role is Role.FOLLOWER:
            self.core.tick(10)
        self.persist()
        for pre in (True, False):
            for voter in (*self.core.configuration.voters, *self.core.configuration.outgoing):
                if voter != self.replica and self.core.status().role is not Role.LEADER:
                    self.step(self._grant(voter, pre=pre))
            if self.core.status().role is not Role.LEADER:
                self.persist()
        if self.core.status().role is not Role.LEADER:
            raise AssertionError(f"did not win: {self.core.status()}")
        self.persist()
        self.sent.clear()
        return self

    def _grant(self, voter: int, *, pre: bool) -> AnyMessage:
        if self.protocol == PAXOS and not pre:
            return self.message(Promise, sender=voter, granted=True)
        term = self.core._election._next_term() if pre else self.term
        return self.message(VoteResponse, sender=voter, term=term, pre=pre, granted=True)

    def message(self, kind: type[M], *, sender: int, term: int | None = None, **fields: Any) -> M:
        """Build a message to this replica. It defaults to the replica's current term and to incarnation 1."""
        fields.setdefault("incarnation", 1)
        return kind(sender=sender, to=self.replica, term=self.term if term is None else term, **fields)

    def append(
        self,
        *entries: Entry,
        after: tuple[int, int] = (0, 0),
        term: int | None = None,
        commit: int = 0,
        sender: int = 1,
        incarnation: int = 1,
    ) -> list[AnyMessage]:
        """Deliver an append request from `sender`. `after` is the (term, index) of the preceding entry."""
        return self.step(
            self.message(
                AppendRequest,
                sender=sender,
                term=term,
                incarnation=incarnation,
                previous_term=after[0],
                previous_index=after[1],
                commit=commit,
                entries=entries,
            )
        )

    def match(self, replica: int, index: int, *, term: int | None = None, incarnation: int = 1) -> list[AnyMessage]:
        """Deliver a peer's acknowledgement that its log is durable up to `index`."""
        return self.step(
            self.message(
                AppendResponse,
                sender=replica,
                term=term,
                incarnation=incarnation,
                rejected=False,
                match_index=index,
                last_index=index,
            )
        )

    def heartbeat(
        self, *, sender: int = 1, term: int | None = None, commit: int = 0, number: int = 1, quiesce: bool = False
    ) -> list[AnyMessage]:
        return self.step(
            self.message(Heartbeat, sender=sender, term=term, commit=commit, round=number, quiesce=quiesce)
        )

    def respond_to_round(
        self, replica: int, number: int, *, term: int | None = None, match: int = 0
    ) -> list[AnyMessage]:
        """Deliver a peer's response to heartbeat round `number`."""
        return self.step(self.message(HeartbeatResponse, sender=replica, term=term, round=number, match_index=match))

    # --- inspection -------------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self.core.status().term

    @property
    def role(self) -> Role:
        return self.core.status().role

    def terms(self) -> list[int]:
        """Terms of the log in memory, from its first index."""
        status = self.core.status()
        entries = [self.core.entry(index) for index in range(status.first_index, status.last_index + 1)]
        return [log_entry.term for log_entry in entries if log_entry is not None]


def of[M: Message](kind: type[M], messages: Iterable[AnyMessage], *, to: int | None = None) -> list[M]:
    """Return the messages of type `kind`, optionally only those addressed to `to`."""
    return [message for message in messages if isinstance(message, kind) and to in (None, message.to)]


def only[M: Message](kind: type[M], messages: Iterable[AnyMessage], *, to: int | None = None) -> M:
    """Return the single message of type `kind`. Fail if there is not exactly one."""
    matching = of(kind, messages, to=to)
    if len(matching) != 1:
        raise AssertionError(f"wanted one {kind.__name__}, got {matching}")
    return matching[0]


def follower(
    *terms: int, replica: int = 2, term: int | None = None, vote: int = 0, commit: int = 0, **rest: Any
) -> Host:
    """A replica that starts with a durable log of these terms."""
    entries = list(log_of(*terms))
    last = entries[-1].term if entries else 0
    disk = Disk(HardState(last if term is None else term, vote, commit), entries)
    return Host(replica, disk=disk, **rest)


def leader(*terms: int, replica: int = 1, commit: int = 0, **rest: Any) -> Host:
    """Return a newly elected leader whose durable log has entries of `terms`, followed by its no-op."""
    return follower(*terms, replica=replica, commit=commit, **rest).lead()


class Cluster:
    """Hosts on a network without delay. The (sender, receiver) links in `blocked` drop every message."""

    def __init__(self, *hosts: Host) -> None:
        self.hosts = {host.replica: host for host in hosts}
        self.blocked: set[tuple[int, int]] = set()
        self.down: set[int] = set()
        self.transferring: list[tuple[int, int]] = []

    @classmethod
    def of_size(cls, size: int, **rest: Any) -> Cluster:
        configuration = Configuration(tuple(range(1, size + 1)))
        return cls(*(Host(replica, configuration, **rest) for replica in configuration.voters))

    def up(self) -> list[Host]:
        return [host for replica, host in self.hosts.items() if replica not in self.down]

    def settle(self, *, watch: Callable[[], None] = lambda: None) -> None:
        """Persist batches and deliver messages until none are pending."""
        for _ in range(10_000):
            moved = False
            for host in self.up():
                host.drain()
                if host.writing:
                    host.persist_one()
                    moved = True
                queue, host.sent = host.sent, []
                for message in queue:
                    moved = True
                    self.deliver(message)
                    watch()
            if not moved:
                return
        raise AssertionError("the cluster did not become idle")

    def deliver(self, message: AnyMessage) -> None:
        if (message.sender, message.to) not in self.blocked and message.to not in self.down:
            self.hosts[message.to].step(message)

    def run(self, elapsed_ms: int, *, watch: Callable[[], None] = lambda: None) -> None:
        for _ in range(elapsed_ms // 10):
            for host in self.up():
                host.core.tick(10)
            self.settle(watch=watch)

    def cut(self, *replicas: int) -> None:
        """Partition `replicas` from all other replicas, in both directions."""
        for inside in replicas:
            for outside in self.hosts:
                if outside not in replicas:
                    self.blocked |= {(inside, outside), (outside, inside)}

    def heal(self) -> None:
        self.blocked.clear()

    def leaders(self) -> list[Host]:
        return [host for host in self.up() if host.role is Role.LEADER]

    def leader(self) -> Host:
        """The leader of the highest term."""
        return max(self.leaders(), key=lambda host: host.term)

    def elect(self) -> Host:
        self.run(1000)
        return self.leader()


def offer(
    host: Host, snapshot: SnapshotMeta, *, sender: int = 1, term: int | None = None, incarnation: int = 1
) -> SnapshotOffer:
    return host.message(SnapshotOffer, sender=sender, term=term, incarnation=incarnation, meta=snapshot)


def resend[M: Message](message: M, **changes: Any) -> M:
    return replace(message, **changes)


__all__ = [
    "THREE",
    "AppendRequest",
    "AppendResponse",
    "Cluster",
    "Disk",
    "Heartbeat",
    "HeartbeatResponse",
    "Host",
    "Lowest",
    "VoteRequest",
    "VoteResponse",
    "configuration_entry",
    "entry",
    "follower",
    "leader",
    "log_of",
    "meta",
    "of",
    "offer",
    "only",
    "resend",
]
