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


class Everything(Churn):
    """A group with all random faults enabled.

    Like the real runtime, it wakes quiescent replicas some time after a peer crashes, pauses or disconnects.
    """

    config = CONFIG

    def __init__(self, seed: int) -> None:
        super().__init__(seed, 1 + seed % 5)
        source = self.random
        self.loss = source.choice([0, 0, 0.05, 0.3])
        self.double = source.choice([0, 0.1, 0.5])
        self.reach = source.choice([1, 4, 30])
        """The reordering window: the next message is chosen from this many queued messages."""
        self.hurry = source.choice([1, 3])
        self.asleep_for = source.choice([0, 0, 15, 40])
        """The length of an idle period, in events. Time passes in it, but no requests arrive."""
        self.idle = 0
        self.stalled: set[int] = set()
        self.paused: set[int] = set()
        self.unsure: set[int] = set()
        """The replicas whose failure or recovery their peers have not noticed yet."""
        self.token = 0
        self.open: dict[int, tuple[int, int, int]] = {}
        """Pending reads: token -> (replica, incarnation, highest commit index when the read started)."""
        self.seen: Counter[str] = Counter()

    # --- events -----------------------------------------------------------------------------------------------------

    def event(self) -> None:
        source = self.random
        if self.asleep_for and source.random() < 0.01:
            self.idle = self.asleep_for
        if self.idle:
            self.idle -= 1
            self.calm()
            return
        kind = source.random()
        if kind < 0.04:
            self.read(self.pick())
        elif kind < 0.07:
            self.stall()
        elif kind < 0.10:
            self.pause()
        elif kind < 0.13:
            self.notice()
        elif kind < 0.135:
            self.unsure.add(self.pick().replica)
        elif kind < 0.145:
            self.transfer(self.pick_leader())
        elif kind < 0.18:
            self.propose(self.pick_leader())
        else:
            before = {replica: one.disk.incarnation for replica, one in self.hosts.items()}
            cut = set(self.cut)
            super().event()
            self.unsure |= {
                one for one, incarnation in before.items() if self.hosts[one].disk.incarnation != incarnation
            }
            self.unsure |= self.cut ^ cut
        self.seen["asleep"] += any(one.core.status().quiesced for one in self.hosts.values())

    def pick(self) -> Host:
        awake = [replica for replica in self.active if replica not in self.paused]
        return self.hosts[self.random.choice(awake)] if awake else self.go_on(self.active[0])

    def pick_leader(self) -> Host:
        """Choose one of the current leaders, or any host if there is no leader."""
        leading = [host for host in self.living() if host.role is Role.LEADER]
        return self.random.choice(leading) if leading else self.pick()

    def go_on(self, replica: int) -> Host:
        """Resume a paused process, possibly with a jump of its clock."""
        self.paused.discard(replica)
        host = self.hosts[replica]
        host.core.tick(1000 if self.random.random() < 0.5 else 10)
        self.collect(host)
        return host

    def persist(self, host: Host) -> None:
        if host.replica not in self.stalled:
            super().persist(host)

    def calm(self) -> None:
        """Advance time and deliver pending messages, without new requests."""
        for _ in range(2):
            for host in self.living():
                if host.replica not in self.stalled:
                    host.persist()
                host.core.tick(10)
                self.collect(host)
            moving, self.network = self.network, []
            for message in moving:
                if self.arrives(message):
                    self.hosts[message.to].step(message)
                    self.collect(self.hosts[message.to])
        self.seen["asleep"] += any(one.core.status().quiesced for one in self.hosts.values())
        self.check()

    def living(self) -> list[Host]:
        return [host for replica, host in self.hosts.items() if replica not in self.paused]

    def arrives(self, message: AnyMessage) -> bool:
        apart = {message.sender, message.to} & self.cut
        return not apart and message.to not in self.paused and self.random.random() >= self.loss

    def deliver_one(self, touched: dict[int, Host]) -> None:
        if not self.network:
            return
        position = self.random.randrange(0, min(len(self.network), self.reach))
        message = self.network[position]
        if self.random.random() >= self.double:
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
        self.look([host])

    def pause(self) -> None:
        """Pause a process, or resume a paused one."""
        if self.paused:
            replica = self.random.choice(sorted(self.paused))
            self.go_on(replica)
        elif self.random.random() < 0.3:
            replica = self.pick().replica
            self.paused.add(replica)
            self.seen["paused"] += 1
        else:
            return
        self.unsure.add(replica)
        self.look([self.hosts[replica]])

    def notice(self) -> None:
        """Wake the peers of a replica that failed or recovered. Some of them also see its connection close."""
        if not self.unsure:
            return
        gone = self.random.choice(sorted(self.unsure))
        self.unsure.discard(gone)
        for host in self.living():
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
            self.open[self.token] = (host.replica, host.disk.incarnation, self.furthest())
            host.core.read(self.token)
        self.collect(host)

    def furthest(self) -> int:
        """Return the highest commit index of any replica."""
        return max(one.core.status().commit_index for one in self.hosts.values())

    def transfer(self, host: Host) -> None:
        super().transfer(host)
        self.seen["transfers"] += host.core.status().transferee != 0
        self.collect(host)

    def collect(self, host: Host) -> None:
        if host.replica in self.paused:
            return
        super().collect(host)
        answers, host.reads = host.reads, []
        for answer in answers:
            replica, incarnation, floor = self.open.pop(answer.token, (0, 0, 0))
            if (replica, incarnation) != (host.replica, host.disk.incarnation):
                raise AssertionError(
                    f"replica {host.replica} completed a duplicate or unknown read {answer.token} (owner {replica})"
                )
            if answer.refused:
                self.seen["refused"] += 1
                continue
            self.seen["elsewhere" if host.role is not Role.LEADER else "at the leader"] += 1
            if answer.index < floor:
                raise AssertionError(
                    f"replica {replica} got index {answer.index} for read {answer.token}; {floor} was committed before"
                )

    # --- recovery ---------------------------------------------------------------------------------------------------

    def heal(self) -> Host:
        self.loss = self.double = 0
        for replica in sorted(self.paused):
            self.go_on(replica)
        for replica in sorted(self.stalled):
            self.hosts[replica].core.storage(stalled=False)
        self.stalled.clear()
        self.unsure.clear()
        for host in self.hosts.values():
            host.core.wake()
        return super().heal()

    def rest(self) -> list[int]:
        """Return the pending reads of replicas that have not restarted since the read began."""
        return [
            token
            for token, (replica, incarnation, _) in self.open.items()
            if self.hosts[replica].disk.incarnation == incarnation
        ]


def run_seed(seed: int, events: int = EVENTS) -> Everything:
    world = Everything(seed)
    try:
        for _ in range(events):
            world.event()
        leader = world.heal()
        check_recovery(world, leader)
    except Exception as error:
        error.add_note(f"seed {seed}")
        raise
    return world


def check_recovery(world: Everything, leader: Host) -> None:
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
        assert not world.rest(), f"reads without a result: {world.rest()}"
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


def add_learner(world: Everything, leader: Host) -> None:
    now = leader.core.configuration
    newcomer = world.newcomer(now)
    leader.core.propose_membership(MembershipChange(now.voters, (*now.learners, newcomer)))
