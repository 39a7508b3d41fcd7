"""Plans the faults of a run. A place is a position in the autoscaling group, and its number selects its zone."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass

from benchmarks.unattended.fleet import ZONES
from benchmarks.unattended.worker import RANKS

REPLACEMENT, ZONE_LOSS = SCENARIOS = "replacement", "zone-loss"
SERVER_COUNTS = {REPLACEMENT: 6, ZONE_LOSS: 9}
VANISH, PAIR, NOTICE, ZONE, DEATH, RESTART = "vanish", "pair", "notice", "zone", "death", "restart"
DESCRIPTIONS = {
    VANISH: "A machine vanishes",
    PAIR: "Both machines of a zone vanish",
    NOTICE: "A machine gets a preemption notice",
    ZONE: "A zone vanishes for good",
    DEATH: "A further machine vanishes for good",
    RESTART: "All machines restart at other addresses",
}
FAULTS_PER_WORKER_KILL = 3


@dataclass(frozen=True, slots=True)
class Fault:
    """`worker` is the rank of a worker that is killed at the same time."""

    kind: str
    places: tuple[int, ...]
    worker: int | None = None

    @property
    def has_successors(self) -> bool:
        return self.kind not in (ZONE, DEATH, RESTART)


def plan(scenario: str, seed: int, *, replacements: int, faults: int | None) -> list[Fault]:
    """Return the faults that replace every machine `replacements` times, or else exactly `faults` faults."""
    source = random.Random(seed)
    if scenario == ZONE_LOSS:
        return _zone_loss(source)[:faults]
    rounds = (_round(source) for _ in (range(replacements) if faults is None else itertools.count()))
    found = []
    for index, (kind, places) in enumerate(itertools.islice(itertools.chain.from_iterable(rounds), faults)):
        kills, since = divmod(index, FAULTS_PER_WORKER_KILL)
        found.append(Fault(kind, places, None if since else kills % RANKS))
    return found


def with_restart(faults: list[Fault]) -> list[Fault]:
    """Insert a restart of all machines in the middle."""
    return [*faults[: len(faults) // 2], Fault(RESTART, ()), *faults[len(faults) // 2 :]]


def _round(source: random.Random) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Replace each of the six machines once: two of one zone together, one with a notice, and three singly."""
    places = list(range(SERVER_COUNTS[REPLACEMENT]))
    zone = source.randrange(len(ZONES))
    pair = tuple(places[zone :: len(ZONES)])
    noticed, *single = source.sample([place for place in places if place not in pair], len(places) - len(pair))
    faults = [(PAIR, pair), (NOTICE, (noticed,)), *((VANISH, (place,)) for place in single)]
    yield from source.sample(faults, len(faults))


def _zone_loss(source: random.Random) -> list[Fault]:
    places = range(SERVER_COUNTS[ZONE_LOSS])
    lost = tuple(places[source.randrange(len(ZONES)) :: len(ZONES)])
    return [Fault(ZONE, lost), Fault(DEATH, (source.choice([place for place in places if place not in lost]),))]
