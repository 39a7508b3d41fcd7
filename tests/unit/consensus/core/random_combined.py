"""A seeded driver that adds reads, quiescence, pauses and disk stalls to the random membership changes."""

from collections import Counter
from dataclasses import replace

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.interface import AnyMessage, MembershipChange, Role
from tests.unit.consensus.core.harness import Host
from tests.unit.consensus.core.random_faults import SMALL
from tests.unit.consensus.core.random_membership import Churn

CONFIG = replace(
    SMALL,
    election_timeout_ms=150,
    election_spread_ms=80,
    place_delay_ms=20,
    nudge_ms=80,
    reads_max=8,
    quiesce_after_ms=60,
)
EVENTS = 900


class CombinedFaults(Churn):
    """A group with all random faults enabled.

    Like the real runtime, it wakes quiescent replicas some time after a peer crashes, pauses or disconnects.
    """

    config = CONFIG

    def __init__(self, seed: int) -> None:
        super().__init__(seed, 1 + seed % 5)
        rng = self.random
        self.loss = rng.choice([0, 0, 0.05, 0.3])
        self.duplication = rng.choice([0, 0.1, 0.5])
        self.reorder_window = rng.choice([1, 4, 30])
        """The reordering window: the next message is chosen from this many queued messages."""
        self.hurry = rng.choice([1, 3])
        self.idle_events = rng.choice([0, 0, 15, 40])
        """The length of an idle period, in events. Time passes in it, but no requests arrive."""
        self.idle = 0
        self.stalled: set[int] = set()
        self.paused: set[int] = set()
        self.unnoticed: set[int] = set()
        """The replicas whose failure or recovery their peers have not noticed yet."""
        self.token = 0
        self.pending_reads: dict[int, tuple[int, int, int]] = {}
        """Pending reads: token -> (replica, incarnation, highest commit index when the read started)."""
        self.seen: Counter[str] = Counter()

    # --- events -----------------------------------------------------------------------------------------------------

    def event(self) -> None:
        rng = self.random
        if self.idle_events and rng.random() < 0.01:
            self.idle = self.idle_events
        if self.idle:
            self.idle -= 1
            self.run_idle()
            return
        kind = rng.random()
        if kind < 0.04:
            self.read(self.pick())
        elif kind < 0.07:
            self.stall()
        elif kind < 0.10:
            self.pause()
        elif kind < 0.13:
            self.notify_peers()
        elif kind < 0.135:
            self.unnoticed.add(self.pick().replica)
        elif kind < 0.145:
            self.transfer(self.pick_leader())
        elif kind < 0.18:
            self.propose(self.pick_leader())
        else:
            before = {replica: host.disk.incarnation for replica, host in self.hosts.items()}
            cut = set(self.cut)
            super().event()
            self.unnoticed |= {
                replica
                for replica, incarnation in before.items()
                if self.hosts[replica].disk.incarnation != incarnation
            }
            self.unnoticed |= self.cut ^ cut
        self.seen["asleep"] += any(host.core.status().quiesced for host in self.hosts.values())

    def pick(self) -> Host:
        awake = [replica for replica in self.active if replica not in self.paused]
        return self.hosts[self.random.choice(awake)] if awake else self.resume(self.active[0])

    def pick_leader(self) -> Host:
        """Choose one of the current leaders, or any host if there is no leader."""
        leading = [host for host in self.running_hosts() if host.role is Role.LEADER]
        return self.random.choice(leading) if leading else self.pick()

    def resume(self, replica: int) -> Host:
        """Resume a paused process, possibly with a jump of its clock."""
        self.paused.discard(replica)
        host = self.hosts[replica]
        host.core.tick(1000 if self.random.random() < 0.5 else 10)
        self.collect(host)
        return host

    def persist(self, host: Host) -> None:
        if host.replica not in self.stalled:
            super().persist(host)

    def run_idle(self) -> None:
        """Advance time and deliver pending messages, without new requests."""
        for _ in range(2):
            for host in self.running_hosts():
                if host.replica not in self.stalled:
                    host.persist()
                host.core.tick(10)
                self.collect(host)
            moving, self.network = self.network, []
            for message in moving:
                if self.arrives(message):
                    self.hosts[message.to].step(message)
                    self.collect(self.hosts[message.to])
        self.seen["asleep"] += any(peer.core.status().quiesced for peer in self.hosts.values())
        self.check()

    def running_hosts(self) -> list[Host]:
        return [host for replica, host in self.hosts.items() if replica not in self.paused]

    def arrives(self, message: AnyMessage) -> bool:
        apart = {message.sender, message.to} & self.cut
        return not apart and message.to not in self.paused and self.random.random() >= self.loss

    def deliver_one(self, touched: dict[int, Host]) -> None:
        if not self.network:
            return
        position = self.random.randrange(0, min(len(self.network), self.reorder_window))
        message = self.network[position]
        if self.random.random() >= self.duplication:
            del self.network[position]
        if self.arrives(message):
            self.hosts[message.to].step(message)
            touched[message.to] = self.hosts[message.to]

    def stall(self) -> None:
        """Stall a disk, or resume a stalled one."""
        if self.stalled:
            replica = self.random.choice(sorted(self.stalled))
            self.stalled.discard(replica)
            host = self.hosts[replica]
            host.core.storage(stalled=False)
        elif self.random.random() < 0.3:
            host = self.pick()
            self.stalled.add(host.replica)
            host.core.storage(stalled=self.random.random() < 0.8)
            self.seen["stalled"] += 1
        else:
            return
        self.collect(host)
        self.check_hosts([host])

    def pause(self) -> None:
        """Pause a process, or resume a paused one."""
        if self.paused:
            replica = self.random.choice(sorted(self.paused))
            self.resume(replica)
        elif self.random.random() < 0.3:
            replica = self.pick().replica
            self.paused.add(replica)
            self.seen["paused"] += 1
        else:
            return
        self.unnoticed.add(replica)
        self.check_hosts([self.hosts[replica]])

    def notify_peers(self) -> None:
        """Wake the peers of a replica that failed or recovered. Some of them also see its connection close."""
        if not self.unnoticed:
            return
        gone = self.random.choice(sorted(self.unnoticed))
        self.unnoticed.discard(gone)
        for host in self.running_hosts():
            if host.replica == gone:
                continue
            if self.random.random() < 0.5:
                host.core.connection(gone, closed=True)
                if gone not in self.cut | self.paused or self.random.random() < 0.3:
                    host.core.connection(gone, closed=False)
            host.core.wake()
            self.collect(host)

    def read(self, host: Host) -> None:
        for _ in range(self.random.choice((1, 1, 4))):
            self.token += 1
            self.pending_reads[self.token] = (host.replica, host.disk.incarnation, self.highest_commit_index())
            host.core.read(self.token)
        self.collect(host)

    def highest_commit_index(self) -> int:
        """Return the highest commit index of any replica."""
        return max(host.core.status().commit_index for host in self.hosts.values())

    def transfer(self, host: Host) -> None:
        super().transfer(host)
        self.seen["transfers"] += host.core.status().transferee != 0
        self.collect(host)

    def collect(self, host: Host) -> None:
        if host.replica in self.paused:
            return
        super().collect(host)
        results, host.reads = host.reads, []
        for result in results:
            replica, incarnation, floor = self.pending_reads.pop(result.token, (0, 0, 0))
            if (replica, incarnation) != (host.replica, host.disk.incarnation):
                raise AssertionError(
                    f"replica {host.replica} completed a duplicate or unknown read {result.token} (owner {replica})"
                )
            if result.refused:
                self.seen["refused"] += 1
                continue
            self.seen["elsewhere" if host.role is not Role.LEADER else "at the leader"] += 1
            if result.index < floor:
                raise AssertionError(
                    f"replica {replica} got index {result.index} for read {result.token}; {floor} was committed before"
                )

    # --- recovery ---------------------------------------------------------------------------------------------------

    def heal(self) -> Host:
        self.loss = self.duplication = 0
        for replica in sorted(self.paused):
            self.resume(replica)
        for replica in sorted(self.stalled):
            self.hosts[replica].core.storage(stalled=False)
        self.stalled.clear()
        self.unnoticed.clear()
        for host in self.hosts.values():
            host.core.wake()
        return super().heal()

    def unfinished_reads(self) -> list[int]:
        """Return the pending reads of replicas that have not restarted since the read began."""
        return [
            token
            for token, (replica, incarnation, _) in self.pending_reads.items()
            if self.hosts[replica].disk.incarnation == incarnation
        ]


def run_seed(seed: int, events: int = EVENTS) -> CombinedFaults:
    world = CombinedFaults(seed)
    try:
        for _ in range(events):
            world.event()
        leader = world.heal()
        check_recovery(world, leader)
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
    return world


def check_recovery(world: CombinedFaults, leader: Host) -> None:
    """Check that the healed group converges, both before and after a new command and a membership change."""
    for what in ("", "after a command and a change of members"):
        if what:
            # These proposals also wake a quiescent group.
            before = leader.core.status().commit_index
            leader.core.propose(b"last", 4711)
            add_learner(world, leader)
            leader = Churn.heal(world)
            assert leader.core.status().commit_index >= before + 2
        end = leader.core.status()
        assert end.configuration is not None
        assert end.commit_index == end.last_index, what
        assert not end.configuration.outgoing, what
        assert not world.unfinished_reads(), f"reads without a result: {world.unfinished_reads()}"
        for replica, host in world.hosts.items():
            status = host.core.status()
            if replica in members_of(end.configuration):
                assert not status.forgetful, f"replica {replica} {what}"
                assert (status.last_index, status.commit_index, status.applied_index, status.configuration) == (
                    end.last_index,
                    end.commit_index,
                    end.applied_index,
                    end.configuration,
                ), f"replica {replica} {what}"
            else:
                assert status.role is not Role.LEADER, f"replica {replica} {what}"


def add_learner(world: CombinedFaults, leader: Host) -> None:
    now = leader.core.configuration
    newcomer = world.newcomer(now)
    leader.core.propose_membership(MembershipChange(now.voters, (*now.learners, newcomer)))
