"""Decides what the ranks do at a *boundary* between two iterations. These functions are pure.

Every rank votes at every boundary. It normally reads the result one boundary later, so that no rank waits for another.
If that result announces a copy, all ranks *convene*: they wait for the current result, and act on it. A rank that is
`hurried` waits for it too, but the others may not, so it acts only if all ranks are hurried for the same reason.
"""

from __future__ import annotations

import enum
from typing import NamedTuple


class Vote(NamedTuple):
    """One rank's vote, or the sum of all votes."""

    step: int = 0
    unready: int = 0
    """A restart could not continue from this boundary."""
    uploading: int = 0
    due: int = 0
    local_due: int = 0
    """Rank 0's pacer asks for a durable version, or for a local copy."""
    urgent: int = 0
    """The script waits for this step, because of `flush()`, a signal or the end of its loop."""
    last: int = 0
    kept: int = 0
    """The weights are still those of a milestone that was stored within the iteration."""
    sigusr1: int = 0
    sigterm: int = 0
    keeping: int = 0
    """The rank is not at a boundary, but waits for the others in `keep()`."""

    @property
    def hurried(self) -> bool:
        return bool(self.urgent or self.kept)


class Action(enum.Enum):
    CONTINUE = enum.auto()
    COPY = enum.auto()
    """Make a local copy."""
    UPLOAD = enum.auto()
    """Make a copy, and upload it while training continues."""
    WAIT = enum.auto()
    """Upload a copy, and wait. It is no local copy, so a restart cannot pass this step before it is durable."""
    FAIL = enum.auto()
    """Only some ranks have ended their loop."""


def is_scheduled(step: int, copied: int, every: int | None) -> bool:
    """Return whether `every=` asks for a version, if the last upload began at step `copied`."""
    return every is not None and step // every > copied // every


def convenes(previous: Vote, scheduled: bool) -> bool:
    return bool(scheduled or previous.due or previous.local_due or previous.urgent)


def decide(previous: Vote, current: Vote, ranks: int, scheduled: bool) -> Action:
    """Return the action for the results of the last two votes. `current` is empty if this rank has not read it."""
    convened = convenes(previous, scheduled)
    if 0 < current.last < ranks:
        return Action.FAIL
    if current.unready:
        return Action.CONTINUE
    if ranks in (current.urgent, current.kept) or (convened and current.urgent):
        return Action.WAIT
    if convened and (scheduled or current.due):
        return Action.UPLOAD
    return Action.COPY if convened and current.local_due else Action.CONTINUE
