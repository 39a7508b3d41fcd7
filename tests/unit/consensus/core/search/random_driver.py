"""Drive a group of real cores through random requests and faults, so that every fault meets every check.

    python -m tests.unit.consensus.core.search.random_driver raft 17        # repeat seed 17
    python -m tests.unit.consensus.core.search.random_driver paxos 0 3000   # run 3,000 seeds

A seed draws the group, the network's faults and the rate of each event. It leaves some events out, because one fault
often masks another. After `FAULTY_MS`, all faults end. The group must then converge, complete every read, and accept a
command and a new member.
"""

from __future__ import annotations

import argparse
import random
from collections import Counter, deque
from dataclasses import replace
from itertools import count, permutations

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.interface import Configuration, MembershipChange, ReplicaId
from paramserver.consensus.core.protocols import CORES
from paramserver.consensus.core.raft import RaftConfig
from paramserver.wire.quorum_read import confirms
from tests.unit.consensus.core.search.laws import Violation
from tests.unit.consensus.core.search.machine import Input, Voters
from tests.unit.consensus.core.search.timed_group import STEP_MS, TimedGroup, Weather

FAULTY_MS = 2500
RECOVERY_MS_MAX = 4000
VOTERS_MAX = 5
MEMBERS_MAX = 7

CONFIG = RaftConfig(
    election_timeout_ms=150,
    election_spread_ms=80,
    place_delay_ms=20,
    nudge_ms=80,
    reads_max=8,
    inflight_messages_max=4,
    append_bytes_max=12,
    inflight_bytes_max=40,
    probe_bytes_max=6,
    persist_bytes_max=15,
    committed_bytes_max=10,
    uncommitted_bytes_max=60,
)
"""Short timeouts, and limits that a few small commands reach."""

RATES = {
    "propose": 0.2,
    "read": 0.2,
    "quorum_read": 0.05,
    "transfer": 0.02,
    "change_members": 0.08,
    "compact": 0.04,
    "idle": 0.004,
    "replay": 0.08,
    "echo": 0.2,
    "partition": 0.015,
    "reconnect": 0.02,
    "hint": 0.01,
    "wake": 0.01,
    "jump": 0.03,
    "pause": 0.01,
    "restart": 0.012,
    "lose_tail": 0.004,
    "lose_log": 0.003,
    "stall": 0.005,
    "distrust": 0.003,
    "fail_snapshots": 0.005,
    "repair": 0.06,
}
"""The usual probability of each event per step. Each name is a method of `RandomDriver`."""
ALWAYS = ("propose", "read", "reconnect", "repair")


class RandomDriver:
    def __init__(self, protocol: str, seed: int) -> None:
        chance = self.chance = random.Random(seed)
        config = replace(CONFIG, quiesce_after_ms=chance.choice((0, 60)), recover_after_ms=chance.choice((0, 0, 75)))
        weather = Weather(
            loss=chance.choice((0, 0, 0.05, 0.2)),
            duplication=chance.choice((0, 0.1, 0.4)),
            delay=chance.choice((0.1, 0.5, 1)),
            lateness=chance.choice((0, 0.03, 0.15)),
        )
        self.rates = {
            name: rate * chance.choice((1, 2) if name in ALWAYS else (0, 1, 2)) for name, rate in RATES.items()
        }
        self.group = TimedGroup(chance, protocol, config, weather)
        self._tokens = count(1)
        self._idle_until_ms = 0
        self._echoes: deque[Input] = deque(maxlen=8)
        """The latest responses to replayed messages."""

        size = chance.choice((1, 2, 3, 3, 3, 3, 4, 5))
        configuration = Configuration(tuple(range(1, size + 1)), chance.choice(((), (size + 1,), (size + 1,))))
        for replica in sorted(members_of(configuration)):
            self.group.create(replica, configuration)
            self.group.call(replica, "slow_down", chance.random() < 0.6)

    def run(self) -> None:
        """Play the seed. Raises `AssertionError` or `InvariantViolated`."""
        while self.group.now_ms < FAULTY_MS:
            self._step()
        self._end_faults()
        self._await_convergence(at_least=0)
        self._check_that_group_works()

    def _step(self) -> None:
        group = self.group
        if group.now_ms >= self._idle_until_ms:
            for name, rate in self.rates.items():
                if self.chance.random() < rate:
                    getattr(self, name)()
        elif any(group.machines[leader].host.core.status().quiesced for leader in group.leaders()):
            group.seen["step asleep"] += 1
        group.advance()

    def _anyone(self) -> ReplicaId:
        """Choose a running replica, and prefer leaders."""
        leaders = self.group.leaders()
        return self.chance.choice(leaders if leaders and self.chance.random() < 0.4 else self.group.running())

    # --- clients and operators --------------------------------------------------------------------------------------

    def propose(self) -> None:
        for leader in self.group.leaders():
            self.group.call(leader, "propose", self.chance.randbytes(self.chance.randrange(8)))

    def read(self) -> None:
        replica = self._anyone()
        for _ in range(self.chance.choice((1, 1, 1, 1, 10))):
            self.group.call(replica, "read", next(self._tokens))

    def quorum_read(self) -> None:
        """Begin slow quorum reads. The laws check instant ones after every input."""
        group = self.group
        group.probe()
        for reader, witness in permutations(group.views.values(), 2):
            if confirms(reader.report, witness.report, reader.commit_index):
                group.seen[
                    "quorum read at a leader" if reader.report.leader_commit else "quorum read at a follower"
                ] += 1

    def transfer(self) -> None:
        for leader in self.group.leaders():
            self.group.call(leader, "transfer", self.chance.choice(self.group.views[leader].voters.new))

    def change_members(self) -> None:
        for leader in self.group.leaders():
            configuration = self.group.machines[leader].host.core.configuration
            change = self._draw_change(configuration)
            # No group survives a majority of forgetful voters.
            if not Voters(change.voters, ()).is_quorum(self._intact()):
                continue
            # A joint configuration is brief, so an independent partition would rarely meet it.
            if set(change.voters) != set(configuration.voters) and self.chance.random() < 0.3:
                self._isolate(leader)
            self._propose_change(leader, change)

    def _draw_change(self, configuration: Configuration) -> MembershipChange:
        chance, voters, learners = self.chance, list(configuration.voters), list(configuration.learners)
        kind = chance.choice(("add", "promote", "replace", "replace", "remove", "reorder", "drop"))
        if kind == "add" and len(voters) + len(learners) < MEMBERS_MAX:
            learners.append(self._unused_id())
        elif kind == "promote" and learners and len(voters) < VOTERS_MAX:
            voters.append(learners.pop())
        elif kind == "replace" and learners:
            voters[chance.randrange(len(voters))] = learners.pop()
        elif kind == "remove" and len(voters) > 1:
            voters.remove(chance.choice(voters))
        elif kind == "reorder":
            chance.shuffle(voters)
        elif kind == "drop" and learners:
            learners.pop()
        return MembershipChange(tuple(voters), tuple(learners))

    def _unused_id(self) -> ReplicaId:
        return max(self.group.machines) + 1

    def _propose_change(self, leader: ReplicaId, change: MembershipChange) -> None:
        """Propose the change. If the leader accepts a new learner, create it with an empty disk."""
        group, newcomer = self.group, self._unused_id()
        host = group.machines[leader].host
        before, applied = host.core.configuration, host.applied_configuration
        group.call(leader, "change", change)
        if newcomer in host.core.configuration.learners:
            group.create(newcomer, applied)
        if set(host.core.configuration.voters) != set(before.voters):
            group.seen["change of voters"] += 1

    def compact(self) -> None:
        self.group.call(self._anyone(), "compact", self.chance.choice((0, 0, 1, 3)))

    def idle(self) -> None:
        """Pause all events, so that the group can fall asleep."""
        self._idle_until_ms = self.group.now_ms + self.chance.randrange(200, 700)

    # --- the network ------------------------------------------------------------------------------------------------

    def replay(self) -> None:
        """Deliver some old messages again. Their responses stay in the network, and `echo` delivers them."""
        group = self.group
        for message in self.chance.sample(group.ever_sent, min(8, len(group.ever_sent))):
            if message.replica not in group.paused:
                self._echoes.extend(group.process(message))

    def echo(self) -> None:
        for message in list(self._echoes):
            self.group.deliver(message)

    def partition(self) -> None:
        self._isolate(self._anyone())

    def _isolate(self, replica: ReplicaId) -> None:
        """Separate a replica from the others, alone or with one companion. A few links survive in one direction.

        Its clock may also slow down, so that a leader is deposed long before it notices.
        """
        chance, group = self.chance, self.group
        inside = {replica, chance.choice(list(group.machines))}
        crossing = [link for link in permutations(group.machines, 2) if len(inside.intersection(link)) == 1]
        group.blocked = {link for link in crossing if chance.random() < 0.95}
        group.slow_clocks = inside if chance.random() < 0.5 else set()

    def reconnect(self) -> None:
        self.group.blocked.clear()
        self.group.slow_clocks.clear()

    def hint(self) -> None:
        peer = self._anyone()
        for replica in self.group.running():
            if self.chance.random() < 0.7:
                self.group.call(replica, "connection", peer, self.chance.random() < 0.6)

    def wake(self) -> None:
        self.group.call(self._anyone(), "wake")

    # --- processes and disks ----------------------------------------------------------------------------------------

    def jump(self) -> None:
        """Let two election timeouts pass at once on one clock. A leader then steps down, and may be elected again."""
        replica = self._anyone()
        for _ in range(2):
            self.group.call(replica, "tick", CONFIG.election_timeout_ms)

    def pause(self) -> None:
        if len(self.group.running()) > 1:
            self.group.paused[self._anyone()] = deque()

    def _resume(self, replica: ReplicaId) -> None:
        """Resume a process. Its clock may jump, and a client's read may pass the messages that wait for it."""
        waiting = self.group.paused.pop(replica)
        self.group.call(replica, "tick", self.chance.choice((STEP_MS, 1000)))
        self.group.call(replica, "read", next(self._tokens))
        for message in waiting:
            self.group.deliver(message)
        self.group.seen["resumed"] += 1

    def restart(self) -> None:
        replica = self._anyone()
        writing = self.group.machines[replica].host.writing
        self.group.call(replica, "restart", self.chance.randint(0, len(writing)))
        self.group.seen["restart"] += 1

    def lose_tail(self) -> None:
        self._lose("lose_tail", self.chance.randint(1, 4))

    def lose_log(self) -> None:
        self._lose("lose_log", self.chance.choice((0, len(self.group.history.committed) // 2)))

    def _lose(self, action: str, extent: int) -> None:
        """Lose data on one disk, unless a configuration that a replica holds would have no intact quorum."""
        replica = self._anyone()
        intact = self._intact() - {replica}
        if all(view.voters.is_quorum(intact) for view in self.group.views.values()):
            self.group.call(replica, action, extent)
            self.group.seen[action] += 1

    def _intact(self) -> set[ReplicaId]:
        return {replica for replica, machine in self.group.machines.items() if not machine.host.disk.forgetful}

    def stall(self) -> None:
        """Stall a disk. The host usually notices it."""
        replica = self._anyone()
        self.group.stalled.add(replica)
        self.group.call(replica, "slow_down", True)
        self.group.call(replica, "stall", self.chance.random() < 0.8)
        self.group.seen["stall"] += 1

    def distrust(self) -> None:
        self.group.call(self._anyone(), "distrust", True)

    def fail_snapshots(self) -> None:
        self.group.call(self._anyone(), "fail_snapshots", True)

    def repair(self) -> None:
        self._repair(self.chance.choice(list(self.group.machines)))

    def _repair(self, replica: ReplicaId) -> None:
        if replica in self.group.paused:
            self._resume(replica)
        self.group.stalled.discard(replica)
        for action in ("stall", "distrust", "fail_snapshots"):
            self.group.call(replica, action, False)

    # --- recovery ---------------------------------------------------------------------------------------------------

    def _end_faults(self) -> None:
        """Repair everything. Like the runtime after a peer's failure, also wake the replicas that are asleep."""
        group = self.group
        group.weather = Weather()
        self.reconnect()
        for replica in group.machines:
            self._repair(replica)
            group.call(replica, "wake")
        for replica, peer in permutations(group.machines, 2):
            group.call(replica, "connection", peer, False)

    def _await_convergence(self, *, at_least: int) -> None:
        deadline_ms = self.group.now_ms + RECOVERY_MS_MAX
        while problem := self._divergence(at_least):
            if self.group.now_ms > deadline_ms:
                raise Violation(f"progress: {problem}, {RECOVERY_MS_MAX} ms after the last fault")
            for _ in range(5):
                self.group.advance()

    def _divergence(self, at_least: int) -> str:
        """Return what the group has yet to finish, or an empty string."""
        group, leaders = self.group, self.group.leaders()
        if len(leaders) != 1:
            return f"the leaders are {leaders}"
        if group.history.reads:
            return f"{group.history.reads} have no result"
        end = group.machines[leaders[0]].host.core.status()
        if end.configuration.outgoing or end.transferee or leaders[0] not in end.configuration.voters:
            return f"the leader is still changing: {end}"
        for replica in members_of(end.configuration):
            status = group.machines[replica].host.core.status()
            position = (status.term, status.last_index, status.applied_index, status.configuration)
            if status.forgetful or position != (end.term, end.last_index, end.last_index, end.configuration):
                return f"replica {replica} has {status}, but the leader has {end}"
        return f"only {end.last_index} entries are committed" if end.last_index < at_least else ""

    def _check_that_group_works(self) -> None:
        group = self.group
        (leader,) = group.leaders()
        committed, configuration = len(group.history.committed), group.machines[leader].host.core.configuration
        group.call(leader, "propose", b"last")
        self._propose_change(
            leader, MembershipChange(configuration.voters, (*configuration.learners, self._unused_id()))
        )
        self._await_convergence(at_least=committed + 2)


def run_seed(protocol: str, seed: int) -> Counter[str]:
    """Play a seed, and return how often each notable event occurred. A failure names the command that repeats it."""
    driver = RandomDriver(protocol, seed)
    try:
        driver.run()
    except Exception as error:
        error.add_note(f"At {driver.group.now_ms} ms. To repeat it, run: python -m {__spec__.name} {protocol} {seed}")
        raise
    history = driver.group.history
    return driver.group.seen + Counter(leader=len(history.leaders), commit=len(history.committed))


def main() -> None:
    parser = argparse.ArgumentParser(description="Run random requests and faults on the real consensus cores.")
    parser.add_argument("protocol", choices=list(CORES))
    parser.add_argument("seed", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds (default: 1)")
    options = parser.parse_args()
    seen: Counter[str] = Counter()
    for seed in range(options.seed, options.seed + options.count):
        seen += run_seed(options.protocol, seed)
    print(*(f"{number:>9,} {event}" for event, number in sorted(seen.items())), sep="\n")
    print(f"no violation in seeds {options.seed} to {options.seed + options.count - 1}")


if __name__ == "__main__":
    main()
