"""Keeps the last report of each rank of one model, and derives the job's rows, figures and events from them."""

from __future__ import annotations

import statistics
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import replace

from paramserver.common.listing import listed
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.spec import Mode
from paramserver.server.catalogue.state import Lease, ModelRecord
from paramserver.server.observe.job_status import (
    ABSENT,
    COMPUTING,
    CONNECTED,
    EXCHANGING,
    LEFT,
    LOST,
    SILENT,
    Event,
    JobReport,
    RankRow,
)
from paramserver.wire.block_runs import runs_of
from paramserver.wire.job_reports import StepTimes, WorkerReport, combined

EVENTS_MAX = 20
STUCK_S = 5.0
"""A step is stuck after this long, unless that is less than two usual steps."""
IDLE_S = 10.0
"""A job is idle after this long without a push, unless that is less than four usual steps. While the usual step is
unknown, a step is also stuck only after this long.
"""
_EVENTS = {
    "joined": "joined",
    "returned": "returned",
    "restarted": "restarted",
    LEFT: "left",
    LOST: "died or lost contact: the lease expired",
}


@dataclass(slots=True)
class _Rank:
    report: WorkerReport | None = None
    reported_s: float = 0.0
    restarts: int = 0
    released_epoch: int = 0
    """The lease that the worker has asked to release."""
    is_lost: bool = False


class JobRanks:
    """The ranks of one model during one term of the metadata group's leader. `leases` are those at the beginning."""

    def __init__(self, leases: Sequence[Lease]) -> None:
        self._leases = leases
        self._ranks = [_Rank(restarts=max(0, lease.epoch - 1)) for lease in leases]
        self._events: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)
        self._changes: dict[str, list[int]] = defaultdict(list)
        """The ranks with each kind of change that has no event yet."""

    # --- input

    def record(self, rank: int, report: WorkerReport, now_s: float) -> None:
        known = self._ranks[rank]
        if report.restarts > known.restarts and self._leases[rank].held:
            self._changes["restarted"].append(rank)
        known.report, known.reported_s, known.restarts = replace(report, scalars=()), now_s, report.restarts

    def releasing(self, rank: int, epoch: int) -> None:
        self._ranks[rank].released_epoch = epoch

    def follow(self, leases: Sequence[Lease], now_s: float) -> None:
        """Turn the changes since the last call into events. Ranks with the same change share one event."""
        if leases is not self._leases:
            for rank, (before, after) in enumerate(zip(self._leases, leases, strict=True)):
                if before != after:
                    self._compare(rank, before, after)
            self._leases = leases
        for kind, text in _EVENTS.items():
            if ranks := self._changes.pop(kind, None):
                self._events.appendleft((now_s, f"{_named(ranks)} {text}"))

    def _compare(self, rank: int, before: Lease, after: Lease) -> None:
        """A worker may claim its own rank again, so only a report shows whether a held rank has a new process."""
        known = self._ranks[rank]
        if not before.held:
            self._changes["returned" if before.epoch else "joined"].append(rank)
            if known.report is None or known.report.restarts < before.epoch:
                known.report, known.restarts = None, after.epoch - 1
        if not after.held:
            known.is_lost = known.released_epoch != after.epoch
            self._changes[LOST if known.is_lost else LEFT].append(rank)

    # --- output

    def report(self, model: ModelRecord, now_s: float, *, silent_s: float, ranks_max: int) -> JobReport:
        """Describe the job without its scalars. A worker is silent if its report is older than `silent_s`."""
        mode = model.spec.mode
        rows = [self._row(rank, now_s, silent_s) for rank in range(len(self._ranks))]
        timed = [row.times for row in rows if row.times is not None]
        times = combined(timed, len(timed)) if timed else None
        quick = _quick(timed, mode) if timed else None
        if quick is not None and mode is not Mode.ASP:
            rows = [_with_wait(row, quick) for row in rows]
        stuck_s = 0.0 if mode is Mode.ROUNDS else self._stuck_s(rows, times)
        rows.sort(key=_blame_while_stuck if stuck_s else _blame)
        return JobReport(
            model=model.model,
            name=model.spec.name,
            mode=mode.name.lower(),
            step=_step(rows),
            steps_per_s=statistics.fmean(1 / one.step for one in timed) if timed else None,
            workers=sum(lease.held for lease in self._leases),
            rank_count=len(rows),
            silent=sum(row.state == SILENT for row in rows),
            lost=sum(row.state == LOST for row in rows),
            times=times,
            quick_times=quick,
            waited_median_s=statistics.median_low([row.waited_s for row in rows if row.times] or [0.0]),
            stuck_s=stuck_s,
            idle_s=0.0 if stuck_s or times is None else _idle_s(rows, times),
            ranks=tuple(rows[:ranks_max]),
            events=tuple(Event(now_s - then_s, text) for then_s, text in self._events),
        )

    def _row(self, rank: int, now_s: float, silent_s: float) -> RankRow:
        known, lease = self._ranks[rank], self._leases[rank]
        report, age_s = known.report, now_s - known.reported_s
        if not lease.held:
            state = LOST if known.is_lost else LEFT if lease.epoch else ABSENT
        elif report is None:
            state = CONNECTED
        else:
            state = SILENT if age_s > silent_s else COMPUTING if report.blocked_s is None else EXCHANGING
        if report is None:
            return RankRow(rank=rank, state=state, restarts=known.restarts)
        since_push_s = report.since_push_s
        # A worker that reports regularly has probably pushed again since its report.
        if since_push_s is not None and (state not in (COMPUTING, EXCHANGING) or since_push_s > silent_s):
            since_push_s += age_s
        return RankRow(
            rank=rank,
            state=state,
            host=report.host,
            device=report.device,
            step=report.step,
            since_push_s=since_push_s,
            restarts=known.restarts,
            times=report.times if lease.held else None,
        )

    def _stuck_s(self, rows: Iterable[RankRow], times: StepTimes | None) -> float:
        reports = (self._ranks[row.rank].report for row in rows if row.state == EXCHANGING)
        longest_s = max((report.blocked_s or 0.0 for report in reports if report is not None), default=0.0)
        return longest_s if longest_s >= (IDLE_S if times is None else max(STUCK_S, 2 * times.step)) else 0.0


def _step(rows: Sequence[RankRow]) -> int | None:
    """Return the highest step of the ranks that still train, if any do. Asynchronous ranks end at different times."""
    reported = [(row.state not in (LOST, LEFT), row.step) for row in rows if row.step is not None]
    return max(reported)[1] if reported else None


def _quick(timed: Sequence[StepTimes], mode: Mode) -> StepTimes:
    """Return the rank that is quicker than three quarters of all. The quickest of many ranks would be an outlier."""
    ordered = sorted(timed, key=lambda one: -one.step if mode is Mode.ASP else one.waiting / one.step)
    return ordered[3 * len(ordered) // 4]


def _with_wait(row: RankRow, quick: StepTimes) -> RankRow:
    """The others wait for a rank by as much as it waits less than they do.

    The ranks' windows differ slightly, so this compares shares of a step instead of seconds.
    """
    if row.times is None:
        return row
    share = max(0.0, quick.waiting / quick.step - row.times.waiting / row.times.step)
    return replace(row, waited_s=share * row.times.step, waited_share=share)


def _idle_s(rows: Iterable[RankRow], times: StepTimes) -> float:
    idle_s = min((row.since_push_s or 0.0 for row in rows if row.times is not None), default=0.0)
    return idle_s if idle_s >= max(IDLE_S, 4 * times.step) else 0.0


def _blame(row: RankRow) -> tuple[bool, float, float]:
    return row.state not in (LOST, SILENT), -row.waited_share, -row.times.step if row.times else 0.0


def _blame_while_stuck(row: RankRow) -> tuple[bool, int]:
    return row.state == EXCHANGING, row.step or 0


def _named(ranks: Sequence[int]) -> str:
    spans = runs_of(sorted(set(ranks)))
    numbers = listed((f"{first}-{first + count - 1}" if count > 1 else first for first, count in spans), ", ")
    return f"rank{'s' * (len(set(ranks)) > 1)} {numbers}"
