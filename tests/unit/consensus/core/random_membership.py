"""A seeded driver that adds membership changes, leadership transfers and disk corruption to the random faults."""

import random
from collections.abc import Iterable

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.errors import MembershipRefused, NotLeader, TransferRefused
from paramserver.consensus.core.interface import Configuration, MembershipChange, Role, SnapshotMeta
from tests.unit.consensus.core.harness import Host
from tests.unit.consensus.core.random_faults import Chaos

VOTERS_MAX = 5


def is_quorum(configuration: Configuration, replicas: set[int]) -> bool:
    """Return whether `replicas` contains a majority of the voters, and of the outgoing voters if there are any."""
    parts = (configuration.voters, configuration.outgoing)
    return all(not voters or 2 * len(replicas.intersection(voters)) > len(voters) for voters in parts)


class Churn(Chaos):
    """A group with random membership changes.

    `hosts` includes removed replicas, which still receive messages. For speed, only the replicas that an event affected
    are checked after it.
    """

    def __init__(self, seed: int, size: int) -> None:
        super().__init__(seed, size)
        self.seed = seed
        self.next_replica = size + 1
        self.changes: dict[str, int] = {}
        self.active = list(self.hosts)
        """The replicas that have not learned of their removal."""
        self.hosts[1].core.tick(300)

    # --- events -----------------------------------------------------------------------------------------------------

    def event(self) -> None:
        host = self.pick()
        touched = {host.replica: host}
        kind = self.random.choices(
            [
                "deliver",
                "persist",
                "tick",
                "propose",
                "change",
                "compact",
                "transfer",
                "crash",
                "cut",
                "hint",
                "damage",
            ],
            [50, 25, 14, 5, 12, 1, 0.5, 0.4, 0.2, 0.5, 0.3],
        )[0]
        if kind == "deliver":
            for _ in range(self.random.randrange(1, 6)):
                self.deliver_one(touched)
        elif kind == "persist":
            self.persist(host)
        elif kind == "tick":
            host.core.tick(self.random.randrange(1, 30))
        elif kind == "change":
            if host.role is Role.LEADER:
                self.change(host)
        elif kind == "transfer":
            self.transfer(host)
        elif kind == "damage":
            self.corrupt(host)
        elif kind == "cut":
            self.cut = set() if self.cut else {self.random.choice(list(self.hosts))}
        else:
            self.disturb(host, kind)
        for peer in touched.values():
            self.collect(peer)
            if peer.core.status().removed and peer.replica in self.active and len(self.active) > 1:
                self.active.remove(peer.replica)
        self.check_hosts(touched.values())

    def pick(self) -> Host:
        """Choose the host for the next event."""
        return self.hosts[self.random.choice(self.active)]

    def persist(self, host: Host) -> None:
        while host.writing and self.random.random() < 0.9:
            host.persist_one()

    def deliver_one(self, touched: dict[int, Host]) -> None:
        if not self.network:
            return
        position = self.random.randrange(0, min(len(self.network), 4))
        message = self.network[position]
        if self.random.random() > 0.05:
            del self.network[position]
        if self.random.random() > 0.05 and not {message.sender, message.to} & self.cut:
            self.hosts[message.to].step(message)
            touched[message.to] = self.hosts[message.to]

    def transfer(self, host: Host) -> None:
        try:
            host.core.transfer(self.random.choice(list(self.hosts)))
        except (NotLeader, TransferRefused):
            pass

    def change(self, host: Host) -> None:
        now = host.core.configuration
        kind = self.random.choice(["add", "promote", "promote", "remove", "replace", "reorder", "drop"])
        voters, learners = list(now.voters), list(now.learners)
        if kind == "add" and len(members_of(now)) < VOTERS_MAX + 2:
            learners.append(self.newcomer(now))
        elif kind == "promote" and learners and len(voters) < VOTERS_MAX:
            voters.append(learners.pop(self.random.randrange(len(learners))))
        elif kind == "remove" and len(voters) > 1:
            voters.remove(self.random.choice(voters))
        elif kind == "replace" and learners:
            voters[self.random.randrange(len(voters))] = learners.pop()
        elif kind == "reorder":
            self.random.shuffle(voters)
        elif kind == "drop" and learners:
            learners.pop()
        intact = {peer.replica for peer in self.hosts.values() if not peer.disk.forgetful}
        if not is_quorum(Configuration(tuple(voters)), intact):
            return  # The new voters would have no intact majority, which no group survives.
        try:
            host.core.propose_membership(MembershipChange(tuple(voters), tuple(learners)))
        except MembershipRefused:
            kind = "refused"
        self.changes[kind] = self.changes.get(kind, 0) + 1

    def corrupt(self, host: Host) -> None:
        """Corrupt the host's disk, unless that would leave some replica's configuration without an intact majority."""
        intact = {peer.replica for peer in self.hosts.values() if not peer.disk.forgetful} - {host.replica}
        if not all(is_quorum(peer.core.configuration, intact) for peer in self.hosts.values()):
            return
        host.disk.corrupt(keep_up_to=self.random.choice([0, host.core.status().commit_index // 2]))
        host.start()
        self.changes["damage"] = self.changes.get("damage", 0) + 1

    def newcomer(self, configuration: Configuration) -> int:
        """Create a replica with the most recently applied configuration, and return its ID."""
        replica, self.next_replica = self.next_replica, self.next_replica + 1
        furthest = max(self.hosts.values(), key=lambda host: host.core.status().applied_index)
        initial = furthest.applied_configuration
        rng = random.Random(self.seed * 1000 + replica)
        self.active.append(replica)
        self.hosts[replica] = Host(replica, initial, config=self.config, random=rng)
        return replica

    def compact(self, host: Host) -> None:
        index = host.core.status().applied_index
        done = host.core.entry(index)
        if done is None or host.writing:
            return
        snapshot = SnapshotMeta(index, done.term, host.applied_configuration, f"{host.replica}-{index}")
        keep_from = self.random.randrange(max(1, index - 3), index + 2)
        host.disk.take_snapshot(snapshot, keep_from=keep_from)
        host.core.compact(snapshot, keep_from=keep_from)

    # --- invariants -------------------------------------------------------------------------------------------------

    def check(self) -> None:
        self.check_hosts(self.hosts.values())

    def check_hosts(self, hosts: Iterable[Host]) -> None:
        """Check the safety properties, and that each newly committed entry was durable on a quorum."""
        self.checker.check([host.core for host in hosts])
        first = max(hosts, key=lambda host: host.core.status().commit_index)
        status = first.core.status()
        for index in range(self.committed + 1, status.commit_index + 1):
            done = first.core.entry(index)
            holders = {host.replica for host in self.hosts.values() if done is not None and host.disk.held_once(done)}
            if done is not None and not is_quorum(first.core.configuration, holders):
                raise AssertionError(
                    f"entry {index} is committed in {first.core.configuration}, but durable on {holders} only"
                )
        self.committed = max(self.committed, status.commit_index)

    def heal(self) -> Host:
        """Remove all faults, run until the group recovers, and return its leader."""
        self.cut = set()
        for _ in range(250):
            for host in list(self.hosts.values()):
                host.persist()
                host.core.tick(10)
                for other in self.hosts:
                    host.core.connection(other, closed=False)
                self.collect(host)
            moving, self.network = self.network, []
            for message in moving:
                self.hosts[message.to].step(message)
            for host in self.hosts.values():
                self.collect(host)
            self.check()
        return max((peer for peer in self.hosts.values() if peer.role is Role.LEADER), key=lambda peer: peer.term)


def run_seed(seed: int) -> None:
    """Run 1,000 random events, remove the faults, and check that the members converge."""
    churn = Churn(seed, 1 + seed % 5)
    for _ in range(1000):
        churn.event()
    leader = churn.heal()
    end = leader.core.status()
    assert end.configuration is not None
    assert end.commit_index == end.last_index, f"seed {seed}"
    assert not end.configuration.outgoing, f"seed {seed}"
    for replica, host in churn.hosts.items():
        status = host.core.status()
        if replica in members_of(end.configuration):
            assert not status.forgetful, f"seed {seed}, replica {replica}"
            assert (status.last_index, status.commit_index, status.configuration) == (
                end.last_index,
                end.commit_index,
                end.configuration,
            ), f"seed {seed}, replica {replica}"
        else:
            assert status.role is not Role.LEADER, f"seed {seed}, replica {replica}"
