"""Run a group in virtual time, with a network and disks that have random delays. The driver decides on the faults."""

from __future__ import annotations

import heapq
import random
from collections import Counter, deque
from dataclasses import dataclass
from itertools import count

from paramserver.consensus.core.interface import Configuration, ReplicaId, Role, SnapshotOffer
from paramserver.consensus.core.invariants import SafetyChecker
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import Host
from tests.unit.consensus.core.search.causality import Causality
from tests.unit.consensus.core.search.group import LiveGroup
from tests.unit.consensus.core.search.machine import Input, Machine

STEP_MS = 10
LATE_MS_MAX = 800
DELIVERIES_PER_STEP_MAX = 60


@dataclass(frozen=True, kw_only=True)
class Weather:
    """The probabilities of the network's faults, per message."""

    loss: float = 0
    duplication: float = 0
    delay: float = 0
    """The message takes up to three steps, so that later ones pass it."""
    lateness: float = 0
    """The message takes up to `LATE_MS_MAX`, which is several election timeouts."""


class TimedGroup(LiveGroup):
    """A group in which every input is checked by the laws, the causal law and `SafetyChecker`."""

    def __init__(self, chance: random.Random, protocol: str, config: RaftConfig, weather: Weather) -> None:
        super().__init__()
        self._chance = chance
        self._protocol = protocol
        self._config = config
        self.weather = weather
        self.now_ms = 0
        self.blocked: set[tuple[ReplicaId, ReplicaId]] = set()
        """The (sender, receiver) links that lose every message."""
        self.slow_clocks: set[ReplicaId] = set()
        """The replicas whose clocks run at a tenth of the speed."""
        self.paused: dict[ReplicaId, deque[Input]] = {}
        """The processes that do not run, with the messages that wait for them."""
        self.stalled: set[ReplicaId] = set()
        """The replicas whose disks complete no write."""
        self.ever_sent: list[Input] = []
        self.seen: Counter[str] = Counter()
        """How often each notable event has occurred."""
        self._in_flight: list[tuple[int, int, Input]] = []
        self._sequence = count()
        self._causality = Causality()
        self._checker = SafetyChecker(1)

    def create(self, replica: ReplicaId, configuration: Configuration) -> None:
        chance = random.Random(self._chance.getrandbits(32))
        self.add(Machine(Host(replica, configuration, config=self._config, random=chance, protocol=self._protocol)))

    def running(self) -> list[ReplicaId]:
        return [replica for replica in self.machines if replica not in self.paused]

    def leaders(self) -> list[ReplicaId]:
        return [replica for replica in self.running() if self.views[replica].role is Role.LEADER]

    def call(self, replica: ReplicaId, action: str, *arguments: object) -> None:
        """Pass an input to a machine, and send the resulting messages."""
        for message in self.process(Input(replica, action, arguments)):
            self._send(replica, message)

    def process(self, one: Input) -> tuple[Input, ...]:
        """Pass an input to a machine and check all laws. Return the resulting messages without sending them."""
        before = self.views[one.replica]
        outcome = self.fire(one)
        self._causality.check(one, before, outcome)
        if outcome.view is not before:
            self._checker.check([self.machines[one.replica].host.core])
        for result in outcome.reads:
            place = "at a leader" if outcome.view.role is Role.LEADER else "at a follower"
            self.seen["rejected read" if result.refused else f"read {place}"] += 1
        self.ever_sent += outcome.sent
        return outcome.sent

    def advance(self) -> None:
        """Let one step of time pass on every running machine, and deliver the messages that are due."""
        self.now_ms += STEP_MS
        for replica in self.running():
            self.call(replica, "tick", STEP_MS // 10 if replica in self.slow_clocks else STEP_MS)
            writing = self.machines[replica].host.writing
            while writing and replica not in self.stalled and self._chance.random() < 0.6:
                self.call(replica, "flush")
        for _ in range(DELIVERIES_PER_STEP_MAX):
            if not self._in_flight or self._in_flight[0][0] > self.now_ms:
                break
            self.deliver(heapq.heappop(self._in_flight)[2])

    def deliver(self, message: Input) -> None:
        if message.replica in self.paused:
            self.paused[message.replica].append(message)
            return
        if isinstance(message.arguments[0], SnapshotOffer):
            self.seen["snapshot"] += 1
        for response in self.process(message):
            self._send(message.replica, response)

    def _send(self, sender: ReplicaId, message: Input) -> None:
        chance, weather = self._chance, self.weather
        if (sender, message.replica) in self.blocked or chance.random() < weather.loss:
            return
        for _ in range(2 if chance.random() < weather.duplication else 1):
            heapq.heappush(self._in_flight, (self.now_ms + self._delay_ms(), next(self._sequence), message))

    def _delay_ms(self) -> int:
        if self._chance.random() < self.weather.lateness:
            return self._chance.randrange(LATE_MS_MAX)
        return self._chance.randrange(3 * STEP_MS) if self._chance.random() < self.weather.delay else 0
