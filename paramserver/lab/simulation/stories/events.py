"""Draws a story. Each seed uses only some kinds of events, so that rare combinations occur (swarm testing)."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import Enum, auto

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, draw_unattended_case

ADDRESSES = 8
MAIN, OTHER = "main", "other"
PAUSES_S = (0, 0, 0, 0.05, 0.3, 0.6, 1, 1.5, 2.5, HEAL_AFTER_S + 2)
"""The time between two events."""
BRIEF_PAUSES_S = (0.01, 0.03, 0.06, 0.1, 0.3, 0.6)


class Kind(Enum):
    START_EMPTY = auto()
    STOP = auto()
    RETURN = auto()
    RESTART = auto()
    REPLACE = auto()
    LOSE_VOLUME = auto()
    PAUSE = auto()
    COPY = auto()
    START_COPY = auto()
    START_FOREIGN = auto()
    CUT_LINK = auto()
    PARTITION = auto()
    MEND = auto()
    CHANGE_NAME = auto()
    SET_CLOCK = auto()
    INIT = auto()
    DRAIN = auto()
    LEAVE = auto()
    MAINTENANCE = auto()
    UNDO = auto()
    REMOVE = auto()
    WORK = auto()
    SET_REPLICAS = auto()


class Who(Enum):
    """To how many of a site's servers or volumes an event applies."""

    ONE = 1
    TWO = 2
    THREE = 3
    FOUNDERS = auto()
    ALL = auto()


@dataclass(frozen=True, slots=True)
class Event:
    """`salt` decides the details among those that are possible when the event occurs, so any list is a valid story."""

    kind: Kind
    site: str = MAIN
    who: Who = Who.ONE
    salt: int = 0
    pause_s: float = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    events: tuple[Event, ...]
    has_members: bool = False
    """Whether the main site's first three servers have `--members`. All others have `--join-cluster`."""
    has_names: bool = False
    """Whether the servers and commands state their site as `--cluster-name`."""
    is_supervised: bool = False
    """Whether a server is restarted a few times after it has exited."""

    def describe(self) -> str:
        traits = {"--members": self.has_members, "--cluster-name": self.has_names, "supervisors": self.is_supervised}
        return f"a story with {', '.join(name for name, holds in traits.items() if holds) or 'only --join-cluster'}"


THEMES = (
    (Kind.STOP, Kind.RETURN, Kind.START_EMPTY),
    (Kind.STOP, Kind.RETURN, Kind.START_EMPTY, Kind.LOSE_VOLUME),
    (Kind.RESTART,),
    (Kind.REPLACE, Kind.RETURN),
    (Kind.PAUSE,),
    (Kind.COPY, Kind.RESTART, Kind.START_COPY),
    (Kind.START_FOREIGN, Kind.STOP),
    (Kind.CUT_LINK, Kind.CUT_LINK, Kind.MEND),
    (Kind.PARTITION, Kind.MEND),
    (Kind.CHANGE_NAME, Kind.START_EMPTY, Kind.WORK),
    (Kind.SET_CLOCK,),
    (Kind.INIT,),
    (Kind.DRAIN, Kind.UNDO, Kind.REMOVE),
    (Kind.LEAVE, Kind.START_EMPTY),
    (Kind.MAINTENANCE, Kind.STOP, Kind.UNDO),
)
"""A seed draws its events from a few of these. Each lists kinds that have little effect without each other."""
DISTURBANCES = (Kind.STOP, Kind.STOP, Kind.REPLACE, Kind.RESTART, Kind.PAUSE, Kind.PARTITION)
"""One of these hits a founding that is in progress."""
UNDISTURBED = 0.8
"""The share of seeds in which the main cluster is founded, and has a model, before anything else happens."""


def draw_story_case(seed: int, *, nodes: int | None = None) -> Case:
    """Return the seed's settings. `nodes` has no effect, because the story decides how many servers run."""
    groups = stream(seed, "story case").choice((1, 1, 2))
    profile = Profile(delay_us=(MS, 8 * MS), sync_us=(MS, 4 * MS))
    return replace(draw_unattended_case(seed, nodes=nodes), nodes=ADDRESSES, groups=groups, profile=profile)


def draw_story(seed: int) -> Story:
    source = stream(seed, "story")
    has_members, has_other = source.random() < 0.25, source.random() < 0.4
    kinds = [Kind.WORK, *(kind for theme in source.sample(THEMES, source.randint(2, 4)) for kind in theme)]
    events = _founding(source, OTHER, source.choice((Who.ONE, Who.ONE, Who.THREE))) if has_other else []
    if source.random() < UNDISTURBED:
        events += _founding(source, MAIN, Who.THREE) + _growth(source, has_members=has_members)
        if events[-1].kind is Kind.LEAVE:
            kinds += [Kind.START_EMPTY, Kind.START_EMPTY, Kind.PARTITION, Kind.MEND]
            events += _return_of_founders(source) if has_members else []
        if Kind.COPY in kinds and source.random() < 0.5:
            events += [_event(source, Kind.COPY, who=Who.ALL)]
    else:
        events += [_event(source, Kind.START_EMPTY, who=Who.THREE, pause_s=0.1)]
        events += [_event(source, Kind.INIT, pause_s=source.choice(BRIEF_PAUSES_S))]
        kinds += [Kind.INIT, Kind.STOP, Kind.REPLACE]
        events += [_event(source, source.choice(DISTURBANCES), who=source.choice((Who.ONE, Who.TWO)))]
    usual = source.choice((Who.ONE, Who.ONE, Who.TWO, Who.FOUNDERS, Who.ALL))
    for _ in range(source.randint(4, 12)):
        site = OTHER if has_other and source.random() < 0.25 else MAIN
        who = source.choice((Who.ONE, Who.ONE, Who.TWO, usual, usual, usual))
        events.append(_event(source, source.choice(kinds), site, who, source.choice(PAUSES_S)))
        if events[-1].kind is Kind.CHANGE_NAME:
            events.append(_event(source, Kind.WORK, site, pause_s=0.3))
    return Story(
        events=tuple(events),
        has_members=has_members,
        has_names=source.random() < 0.3,
        is_supervised=source.random() < 0.6,
    )


def story_of(case: Case) -> Story:
    """Return the seed's story. If the number of replicas varies, five servers get five once a worker has come."""
    story = draw_story(case.seed)
    if not replica_counts.varies(case):
        return story
    source, events = stream(case.seed, "story replicas"), list(story.events)
    worked = (at + 1 for at, event in enumerate(events) if event.kind is Kind.WORK and event.site == MAIN)
    first = next(worked, len(events))
    for _ in range(source.choice((0, 1, 1, 2))):
        change = _event(source, Kind.SET_REPLICAS, pause_s=source.choice(PAUSES_S))
        events.insert(source.randint(first, len(events)), change)
    spares = _event(source, Kind.START_EMPTY, who=Who.TWO, pause_s=3)
    events[first:first] = [spares, _event(source, Kind.SET_REPLICAS, pause_s=source.choice((0.3, 1, 2.5, 2.5)))]
    return replace(story, events=tuple(events))


def _founding(source: random.Random, site: str, founders: Who) -> list[Event]:
    start, init = _event(source, Kind.START_EMPTY, site, founders, 0.1), _event(source, Kind.INIT, site, pause_s=2.5)
    return [start, init, _event(source, Kind.WORK, site, pause_s=0.6)]


def _growth(source: random.Random, *, has_members: bool) -> list[Event]:
    """Add spares. Some clusters then shrink again, and those with `--members` outlive their founders."""
    if source.random() < (0.4 if has_members else 0.1):
        spares = _event(source, Kind.START_EMPTY, who=Who.THREE, pause_s=3)
        who = Who.FOUNDERS if has_members else source.choice((Who.TWO, Who.THREE))
        return [spares, _event(source, Kind.LEAVE, who=who, pause_s=source.choice((1, 6.1, 6.1)))]
    return [_event(source, Kind.START_EMPTY, pause_s=0.6) for _ in range(source.choice((0, 0, 1, 1, 2)))]


def _return_of_founders(source: random.Random) -> list[Event]:
    """Return some of the events that a second cluster with the same `--members` needs. They rarely meet by chance."""
    pauses_s = {Kind.PARTITION: 0.6, Kind.START_EMPTY: 2.5, Kind.WORK: 1, Kind.MEND: 2.5}
    kinds = [kind for kind in pauses_s if source.random() < 0.75]
    return [_event(source, kind, who=Who.FOUNDERS, pause_s=pauses_s[kind]) for kind in kinds]


def _event(source: random.Random, kind: Kind, site: str = MAIN, who: Who = Who.ONE, pause_s: float = 0) -> Event:
    return Event(kind, site, who, source.randrange(1 << 30), pause_s)
