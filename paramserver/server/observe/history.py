"""Keeps the last five minutes of step counts and commit latency for the monitoring page.

It stores at most one point per second for each model. Log entries that are replayed after a restart do not count as
steps.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping, Set

from paramserver.v1 import paramserver_pb2 as pb

INTERVAL_S = 5
INTERVALS = 60
WINDOW_S = INTERVAL_S * INTERVALS


class Track:
    """The step count of one model over time."""

    def __init__(self, now_s: float, count: int) -> None:
        self._points = deque([(now_s, count)])
        """The (time, count) of the first sample and of each change. There is always at least one point."""
        self.stepped = False
        """Whether the count has changed since tracking began. If it has not, the model may have been idle for longer
        than `idle_s` reports.
        """

    def add(self, previous_s: float, now_s: float, count: int) -> None:
        """Record the count at `now_s`. `previous_s` is the time of the previous sample."""
        last_s, last = self._points[-1]
        if count == last:
            return
        if count < last:  # The model was rolled back, or the replica is being rebuilt.
            self._points.clear()
        # Several steps finished after a pause. Add a point at the end of the pause. Otherwise `rates` would spread
        # these steps over the pause, and they would look slow.
        elif count > last + 1 and last_s < previous_s:
            self._points.append((previous_s, last))
        self._points.append((now_s, count))
        self.stepped = True
        while len(self._points) > 2 and self._points[1][0] < now_s - WINDOW_S - INTERVAL_S:
            self._points.popleft()

    def idle_s(self, now_s: float) -> float:
        return now_s - self._points[-1][0]

    def rates(self, now_s: float) -> list[float]:
        """Return the steps per second in each interval, oldest first, with NaN where the rate is unknown.

        A step that spans several intervals counts proportionally in each of them. The rate is therefore unknown until
        that step finishes. For example, steps that finish at 0 s and 20 s give a rate of 0.05 between those times.
        After 20 s, the rate is NaN until the next step finishes. If no step finishes within twice the last step's
        duration (here, by 60 s), the rate becomes 0.
        """
        points = list(self._points)
        last_s, last = points[-1]
        if len(points) == 1 or now_s - last_s > 2 * (last_s - points[-2][0]):
            points.append((now_s, last))
        times = [time_s for time_s, _ in points]

        def count_at(time_s: float) -> float:
            at = max(1, bisect_left(times, time_s))
            (from_s, before), (to_s, after) = points[at - 1], points[at]
            return before + (after - before) * (time_s - from_s) / (to_s - from_s)

        rates = []
        for ago in range(INTERVALS, 0, -1):
            from_s = max(times[0], now_s - ago * INTERVAL_S)
            to_s = min(times[-1], now_s - (ago - 1) * INTERVAL_S)
            rates.append((count_at(to_s) - count_at(from_s)) / (to_s - from_s) if to_s > from_s else math.nan)
        return rates


class History:
    """The history of all models, used only on the event loop. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.sampled_s = now_s()
        self.tracks: dict[int, Track] = {}
        """The step counts of each model, keyed by model id."""
        self._commits: deque[tuple[float, pb.CommitTimes]] = deque()

    def sample(self, counts: Mapping[int, int], commits: pb.CommitTimes, replaying: Set[int] = frozenset()) -> None:
        """Record each model's step count and the commits since the last call. Call this about once per second.

        `replaying` lists the models whose counts may have increased because the log was replayed.
        """
        previous_s, now_s = self.sampled_s, self._now_s()
        self.sampled_s = now_s
        known = {model: track for model, track in self.tracks.items() if model not in replaying}
        self.tracks = {model: known.get(model) or Track(now_s, count) for model, count in counts.items()}
        for model, track in self.tracks.items():
            track.add(previous_s, now_s, counts[model])
        if commits.count:
            self._commits.append((now_s, commits))
        while self._commits and self._commits[0][0] <= now_s - WINDOW_S:
            self._commits.popleft()

    def commits(self) -> list[pb.CommitTimes]:
        """Return the commit times in each interval, oldest first."""
        intervals = [pb.CommitTimes() for _ in range(INTERVALS)]
        for time_s, commits in self._commits:
            add_commits(intervals[-1 - min(INTERVALS - 1, int((self.sampled_s - time_s) / INTERVAL_S))], commits)
        return intervals


def add_commits(to: pb.CommitTimes, more: pb.CommitTimes) -> None:
    to.count += more.count
    to.seconds += more.seconds
    to.longest_seconds = max(to.longest_seconds, more.longest_seconds)
