"""What this node does for clients, by group and by model: counters since its start, and rates over the last seconds.

Invariants: a count only rises; rates are of a window that ends at the last sample, at most WINDOW_S long, so that they
cost a few additions a frame and memory for WINDOW samples. Must not know: who asks, what a group is.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from dataclasses import astuple, fields

from paramserver.consensus.core.dataclass import dataclass

WINDOW_S = 10
"""Rates are of the last so many seconds, with a sample a second."""
MODELS_MAX = 256
"""Models with counts of their own: those served last."""


@dataclass(slots=True)
class GroupLoad:
    """Bytes are of values as they travel, without headers."""

    pushes: int = 0
    """Blocks taken from push streams."""
    pushed_bytes: int = 0
    returned_bytes: int = 0
    """Of updated blocks that went back on push streams."""
    pulls: int = 0
    """Blocks sent to pulls."""
    pulled_bytes: int = 0


class StreamLoad:
    """Of one stream: counts for its group and for its model."""

    __slots__ = ("_counts",)

    def __init__(self, *counts: GroupLoad) -> None:
        self._counts = counts

    def pushed(self, size: int) -> None:
        for counts in self._counts:
            counts.pushes += 1
            counts.pushed_bytes += size

    def returned(self, size: int) -> None:
        for counts in self._counts:
            counts.returned_bytes += size

    def pulled(self, size: int) -> None:
        for counts in self._counts:
            counts.pulls += 1
            counts.pulled_bytes += size


@dataclass(frozen=True, slots=True)
class Rates:
    """Each a second."""

    pushes: float = 0.0
    pushed_bytes: float = 0.0
    returned_bytes: float = 0.0
    pulls: float = 0.0
    pulled_bytes: float = 0.0


NAMES = tuple(field.name for field in fields(GroupLoad))
_NOTHING = Rates()


class Load:
    """Used on the host's thread only."""

    def __init__(self) -> None:
        self._groups: dict[int, GroupLoad] = {}
        self._models: OrderedDict[int, GroupLoad] = OrderedDict()
        self._done: dict[int, int] = {}
        """By model: blocks in and out until the last sample."""
        self.push_streams: Counter[int] = Counter()
        """Open ones by model."""
        self._samples: deque[tuple[float, Mapping[int, tuple[int, ...]]]] = deque(maxlen=WINDOW_S + 1)

    def of(self, group: int) -> GroupLoad:
        """Of a group that is hosted here: there are as many as there are groups."""
        found = self._groups.get(group)
        if found is None:
            found = self._groups[group] = GroupLoad()
        return found

    def stream(self, group: int, model: int) -> StreamLoad:
        """Of a group that is hosted here."""
        found = self._models.get(model)
        if found is None:
            found = self._models[model] = GroupLoad()
            if len(self._models) > MODELS_MAX:
                self._models.popitem(last=False)
        else:
            self._models.move_to_end(model)
        return StreamLoad(self.of(group), found)

    @property
    def models(self) -> Mapping[int, GroupLoad]:
        """By model, of all groups here together."""
        return self._models

    def sample(self, now_s: float) -> None:
        """About once a second. Models that were served since are kept before others, also where their streams are old:
        each published version is a new one."""
        done = {model: load.pushes + load.pulls for model, load in self._models.items()}
        for model, blocks in done.items():
            if blocks != self._done.get(model):
                self._models.move_to_end(model)
        self._done = done
        self._samples.append((now_s, {group: astuple(load) for group, load in self._groups.items()}))

    def rates(self, group: int) -> Rates:
        if len(self._samples) < 2:
            return _NOTHING
        (began_s, before), (ended_s, now) = self._samples[0], self._samples[-1]
        if group not in now or ended_s <= began_s:
            return _NOTHING
        known = before.get(group, (0,) * len(NAMES))
        return Rates(*((new - old) / (ended_s - began_s) for new, old in zip(now[group], known, strict=True)))
