"""Draws a story. Each seed uses only some kinds of events, so that rare combinations occur (swarm testing)."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import Enum, auto

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case

PAUSES_S = (0, 0.05, 0.05, 0.2, 0.2, 0.5, 1, 1.5)
"""The time between two events."""
WITH_READERS = 0.75
"""The share of stories with readers. The others are cheaper, and a fault of the readers hides nothing in them."""
WITH_SPECIAL_READERS = 0.3
"""The share of stories whose readers all test the failover from a frozen server, or quorum reads in a partition."""
KEEP_BYTES = 256
"""How much of its log a leader keeps for a follower that lags. A few pushes exceed it."""
COPIES_MAX = 2
"""The limit for a story's checkpoints and backups, each of which needs a new cluster."""


class Kind(Enum):
    KILL_WORKER = auto()
    INTERRUPT_PUSH = auto()
    FREEZE_WORKER = auto()
    OVERLAP_PUSHES = auto()
    BAD_EVENT = auto()
    SWITCH_TO_STREAM = auto()
    RESIZE = auto()
    KILL_SERVER = auto()
    CUT_POWER = auto()
    FREEZE_SERVER = auto()
    CUT_OFF_SERVER = auto()
    RESTART_ALL = auto()
    LOSE_MAJORITY = auto()
    LOSE_QUORUM_LATER = auto()
    WIPE_DISK = auto()
    RUN_OLDER_COPY = auto()
    SNAPSHOT = auto()
    DRAIN = auto()
    SAVE = auto()
    BACK_UP = auto()
    RESTORE = auto()
    GROW = auto()
    DIVIDE = auto()
    CHANGE_L1 = auto()
    CHANGE_TABLE_RATE = auto()
    SET_RATE = auto()
    EDIT_ROW = auto()
    EDIT_DURING_STEP = auto()
    LOAD_OVER = auto()
    REUSE_NAME = auto()
    ADD_PARTITION = auto()
    PAUSE_DATA = auto()
    OVERFLOW_ROW = auto()
    OVERFLOW_TENSOR = auto()
    SET_REPLICAS = auto()


class Level(Enum):
    """The consistency of a read. The value is how a program asks for it."""

    DEFAULT = "the default consistency"
    LINEARIZABLE = "LINEARIZABLE"
    FRESH = "bounded(200)"
    STALE = "bounded(60000)"
    ALLOW_STALE = "ALLOW_STALE"
    ANY = "min_version=0"


@dataclass(frozen=True, slots=True)
class Event:
    """`salt` decides the details among those that are possible when the event occurs, so any list is a valid story."""

    kind: Kind
    salt: int = 0
    pause_s: float = 0


@dataclass(frozen=True, slots=True)
class Reader:
    """A process that chooses one of `levels` for each read."""

    levels: tuple[Level, ...]
    timeout_s: float = 2
    reopens: bool = False
    """Whether it often replaces its handle. A new handle chooses its servers again."""

    def describe(self) -> str:
        text = f"{' or '.join(level.value for level in self.levels)}, timeout={self.timeout_s:g}"
        return f"{text}, and often a new handle" if self.reopens else text


@dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    events: tuple[Event, ...]
    readers: tuple[Reader, ...] = ()
    mode: str = "asp"
    ranks: int = 1
    uses_stream: bool = False
    """Whether the workers use `Model.stream` from the start."""
    has_dense: bool = False
    """Whether the model has a dense tensor besides its tables."""
    is_spread: bool = False
    """Whether the model has many rows and several dense blocks, so that the servers may use several data groups."""
    is_replicated: bool = False
    """Whether the servers have durability `replicated`, so that a power cut loses the tail of a log."""

    def describe(self) -> list[str]:
        traits = {
            "model.stream": self.uses_stream,
            "a dense tensor": self.has_dense,
            "many rows and small blocks": self.is_spread,
            "durability replicated": self.is_replicated,
        }
        parts = [f"mode {self.mode}", f"ranks={self.ranks}", *(name for name, holds in traits.items() if holds)]
        readers = [f"reader {number} uses {reader.describe()}" for number, reader in enumerate(self.readers)]
        return [f"a story with {', '.join(parts)}", *readers]


THEMES = (
    (Kind.KILL_WORKER, Kind.INTERRUPT_PUSH, Kind.SWITCH_TO_STREAM),
    (Kind.RESIZE, Kind.INTERRUPT_PUSH),
    (Kind.FREEZE_WORKER,),
    (Kind.OVERLAP_PUSHES, Kind.BAD_EVENT),
    (Kind.KILL_SERVER, Kind.FREEZE_SERVER),
    (Kind.CUT_OFF_SERVER, Kind.FREEZE_SERVER),
    (Kind.CUT_OFF_SERVER, Kind.CUT_POWER, Kind.SNAPSHOT),
    (Kind.CUT_OFF_SERVER, Kind.WIPE_DISK, Kind.SNAPSHOT),
    (Kind.CUT_OFF_SERVER, Kind.DRAIN),
    (Kind.RESTART_ALL, Kind.LOSE_QUORUM_LATER, Kind.LOSE_MAJORITY),
    (Kind.BACK_UP, Kind.SAVE, Kind.RESTORE, Kind.INTERRUPT_PUSH),
    (Kind.BACK_UP, Kind.SAVE, Kind.OVERFLOW_ROW, Kind.OVERFLOW_TENSOR),
    (Kind.GROW, Kind.DIVIDE, Kind.CHANGE_L1),
    (Kind.SET_RATE, Kind.CHANGE_TABLE_RATE),
    (Kind.EDIT_ROW, Kind.EDIT_DURING_STEP, Kind.EDIT_DURING_STEP),
    (Kind.LOAD_OVER, Kind.REUSE_NAME, Kind.RUN_OLDER_COPY),
    (Kind.ADD_PARTITION, Kind.PAUSE_DATA),
)
"""A seed draws its events from a few of these. Each lists kinds that have little effect without each other."""
COPYING = (Kind.SAVE, Kind.BACK_UP)


def draw_online_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's first cluster. Servers beyond the third are spares."""
    source = stream(seed, "online case")
    count, groups = source.choice((3, 3, 4)), source.choice((1, 2, 2, 3))
    profile = Profile(delay_us=(MS, 8 * MS), sync_us=source.choice(((MS, 4 * MS), (MS, 20 * MS))))
    case = draw_unattended_case(seed)
    options = replace(case.options, runtime=replace(case.options.runtime, keep_bytes_max=KEEP_BYTES))
    return replace(case, nodes=nodes or count, groups=groups, profile=profile, options=options)


def draw_story(seed: int) -> Story:
    source = stream(seed, "online story")
    kinds = [kind for theme in source.sample(THEMES, source.randint(2, 3)) for kind in theme]
    # Only a model in several groups can have half a push.
    spread_share = 0.9 if Kind.INTERRUPT_PUSH in kinds else 0.5
    # Only a synchronous model can have half a step, and only workers with their own positions rest before it.
    wants_half_a_step = Kind.EDIT_DURING_STEP in kinds
    modes = ("asp", "ssp", *["bsp"] * 6) if wants_half_a_step else ("asp", "asp", "ssp", "bsp")
    return Story(
        events=_draw_events(source, kinds),
        readers=_draw_readers(source, kinds),
        mode=source.choice(modes),
        ranks=source.choice((1, 2, 2, 3)),
        uses_stream=source.random() < (0.15 if wants_half_a_step else 0.4),
        has_dense=source.random() < spread_share,
        is_spread=source.random() < spread_share,
        is_replicated=Kind.CUT_POWER in kinds and source.random() < 0.7,
    )


def story_of(case: Case) -> Story:
    """Return the seed's story. If the number of replicas varies, the cluster starts with five, and may change that."""
    story = draw_story(case.seed)
    if not replica_counts.varies(case):
        return story
    source, events = stream(case.seed, "online replicas"), list(story.events)
    for _ in range(source.choice((0, 1, 2, 2, 3))):
        change = Event(Kind.SET_REPLICAS, source.randrange(1 << 30), source.choice(PAUSES_S))
        events.insert(source.randint(0, len(events)), change)
    return replace(story, events=tuple(events))


def _draw_events(source: random.Random, kinds: list[Kind]) -> tuple[Event, ...]:
    events: list[Event] = []
    for kind in source.choices(kinds, k=source.randint(4, 9)):
        copies = sum(event.kind in COPYING for event in events)
        if kind not in COPYING or copies < COPIES_MAX:
            events.append(Event(kind, source.randrange(1 << 30), source.choice(PAUSES_S)))
    return tuple(events)


def _draw_readers(source: random.Random, kinds: list[Kind]) -> tuple[Reader, ...]:
    chance = source.random()
    if chance > WITH_READERS:
        return ()
    if chance < WITH_SPECIAL_READERS and Kind.FREEZE_SERVER in kinds:
        return Reader((Level.STALE,), 0.1), Reader((Level.STALE,), 0.3)
    strict = Reader((Level.LINEARIZABLE,), source.choice((0.3, 2)))
    if chance < WITH_SPECIAL_READERS and Kind.CUT_OFF_SERVER in kinds:
        return strict, Reader(strict.levels, 0.1), Reader(strict.levels, 0.3, reopens=True)
    choices = [*((level,) for level in Level), tuple(Level)]
    return strict, *(Reader(levels, source.choice((0.1, 0.3, 2))) for levels in source.sample(choices, 2))
