"""Remember how fast a node has stored entries, for its reports and for a comparison with its own past.

`speed.py` compares a node with a quorum of its peers. If two of three disks become slow, each finds the other in that
quorum, and looks normal. The fastest peer is no measure either, because one server may simply have a better disk.

A node has therefore *declined* only if it is slower than both its own record and its fastest peer. For example, three
disks have stored 400 MB/s, and two of them fall to 50 MB/s. Both have declined by a factor of 8. If the third disk
falls too, or if the two never were faster, there is no decline.

The record is not stored, because a directory may move to other hardware between two starts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice

from paramserver.consensus.runtime.policies.periods import WINDOW_REPORTS, Periods
from paramserver.consensus.runtime.policies.speed import (
    COMPARABLE,
    RESOLUTION,
    SIGNIFICANT,
    disk_bytes_per_s,
    shortfall,
)
from paramserver.consensus.runtime.policies.usage import Usage
from paramserver.consensus.transport.fitness import Performance


def proven(performance: Performance, usage: Usage) -> Performance:
    """Limit the capacity that a node reports to the rate that its own log has certainly reached.

    An entry counts when it is stored, although its time may belong to an earlier interval. Under a light load, that can
    double the capacity, and a healthy peer that is catching up would look slow in comparison.
    """
    certain = max(0.0, usage.log_bytes_per_s - usage.one_entry_bytes_per_s) / max(usage.disk_busy, RESOLUTION)
    return replace(performance, capacity_bytes_per_s=min(performance.capacity_bytes_per_s, certain))


class CapacityHistory:
    """The performances of one node."""

    def __init__(self, periods: Periods) -> None:
        self._recent: deque[Performance] = deque(maxlen=periods.capacity_ms // periods.report_ms)
        self.best = Performance()
        """The latest performance, with the highest capacity that the node has recently shown under load.

        A node that waits for a slower one has little to measure, so its latest capacity would understate its speed.
        """
        self._record_bytes_per_s = 0.0
        """The highest capacity that the node has sustained since it started."""
        self._record_entry_size = 0.0
        """`Usage.one_entry_bytes_per_s` at the time of that record."""

    def add(self, performance: Performance, usage: Usage) -> None:
        """Record the performance of the latest interval."""
        recent = self._recent
        recent.append(proven(performance, usage))
        most = max(one.stored_bytes_per_s for one in recent)
        capacity = max(one.capacity_bytes_per_s for one in recent if one.stored_bytes_per_s >= COMPARABLE * most)
        self.best = replace(recent[-1], stored_bytes_per_s=most, capacity_bytes_per_s=capacity)
        # A cache absorbs a short burst, so one good measurement is no record.
        sustained = min(one.capacity_bytes_per_s for one in islice(reversed(recent), WINDOW_REPORTS))
        if len(recent) >= WINDOW_REPORTS and sustained > self._record_bytes_per_s:
            self._record_bytes_per_s, self._record_entry_size = sustained, usage.one_entry_bytes_per_s

    def forget_recent(self) -> None:
        """Forget the recent capacities, because the node was found too slow since. Its record remains."""
        self._recent.clear()

    def decline(self, usage: Usage, own: Performance, peers: Sequence[Performance]) -> float:
        """Return how many times the node's record and its fastest peer both exceed the node, or 0 if that is unknown.

        The peers report their best recent capacity, so the node's best counts too. Otherwise, every node would seem to
        have declined when all disks become slow together.
        """
        if usage.disk_busy < SIGNIFICANT:
            return 0.0
        if usage.one_entry_bytes_per_s < COMPARABLE * self._record_entry_size:
            return 0.0  # Smaller entries lower the capacity of any disk.
        if usage.cpu_waiting >= SIGNIFICANT:
            return 0.0  # The writes wait for a core too, so their duration says nothing about the disk.
        fastest = max((one.capacity_bytes_per_s for one in peers), default=0.0)
        expected = min(self._record_bytes_per_s, fastest)
        return shortfall(expected, max(self.best.capacity_bytes_per_s, disk_bytes_per_s(usage, own)))
