"""Counts this node's push and pull traffic per group and per model, and computes recent rates per group.

Counters start with the server and never decrease. Rates come from samples of the counters, so counting a block costs
only a few additions.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from dataclasses import astuple, fields

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.observe.reads import Reads

WINDOW_S = 10
"""Rates cover this many seconds before the latest sample. One sample is taken per second."""
MODELS_MAX = 256
"""The most models that have counters. Beyond that, the least recently served model loses its counters."""


@dataclass(slots=True)
class GroupLoad:
    """The traffic counters of a group or a model. Byte counts are the encoded payloads, without headers."""

    pushes: int = 0
    """The blocks received on push streams."""
    pushed_bytes: int = 0
    returned_bytes: int = 0
    """The bytes of updated blocks that were sent back on push streams."""
    pulls: int = 0
    """The blocks sent in response to pulls."""
    pulled_bytes: int = 0


class StreamLoad:
    """Adds the traffic of one stream to the counters of both its group and its model."""

    __slots__ = ("_counts",)

    def __init__(self, *counts: GroupLoad) -> None:
        self._counts = counts

    def pushed(self, size: int, blocks: int = 1) -> None:
        for counts in self._counts:
            counts.pushes += blocks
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
    """The fields of `GroupLoad` as rates per second."""

    pushes: float = 0.0
    pushed_bytes: float = 0.0
    returned_bytes: float = 0.0
    pulls: float = 0.0
    pulled_bytes: float = 0.0


NAMES = tuple(field.name for field in fields(GroupLoad))
_NOTHING = Rates()


class Load:
    """All traffic counters of this node, used only on the event loop."""

    def __init__(self) -> None:
        self._groups: dict[int, GroupLoad] = {}
        self._models: OrderedDict[int, GroupLoad] = OrderedDict()
        self._done: dict[int, int] = {}
        """The number of blocks that each model had pushed and pulled at the last sample."""
        self.push_streams: Counter[int] = Counter()
        """The number of open push streams of each model."""
        self.reads = Reads()
        self._samples: deque[tuple[float, Mapping[int, tuple[int, ...]]]] = deque(maxlen=WINDOW_S + 1)

    def of(self, group: int) -> GroupLoad:
        """Return a group's counters. Call this only for groups that this node hosts, because they are never removed."""
        found = self._groups.get(group)
        if found is None:
            found = self._groups[group] = GroupLoad()
        return found

    def stream(self, group: int, model: int) -> StreamLoad:
        """Return the counters for a new stream. This node must host the group."""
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
        """The counters of each model, summed over this node's groups."""
        return self._models

    def sample(self, now_s: float) -> None:
        """Take a sample for the rates. Call this about once per second.

        This also marks the models with new traffic as recently served. Otherwise, a busy model whose streams were
        opened long ago could lose its counters to newer models. New models are frequent, because each published version
        is a separate model.
        """
        done = {model: load.pushes + load.pulls for model, load in self._models.items()}
        for model, blocks in done.items():
            if blocks != self._done.get(model):
                self._models.move_to_end(model)
        self._done = done
        self.reads.sample(now_s)
        self._samples.append((now_s, {group: astuple(load) for group, load in self._groups.items()}))

    def rates(self, group: int) -> Rates:
        if len(self._samples) < 2:
            return _NOTHING
        (began_s, before), (ended_s, now) = self._samples[0], self._samples[-1]
        if group not in now or ended_s <= began_s:
            return _NOTHING
        known = before.get(group, (0,) * len(NAMES))
        return Rates(*((new - old) / (ended_s - began_s) for new, old in zip(now[group], known, strict=True)))
