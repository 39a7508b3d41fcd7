"""Computes the impact of each fault from a stage's observations, and decides whether the run passed.

If too few training steps completed around a fault, the fault proves nothing. It is then marked invalid, and the run
fails. A lost update stays missing in all later checks. It is counted only once, for the fault whose checks first find
it.

This module does no I/O, so a test can pass it a history that contains a lost update.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

from paramserver.common.listing import counted
from paramserver.lab import stalls
from paramserver.lab.chaos import figures, reader_impact
from paramserver.lab.chaos.fault_clock import FaultClock
from paramserver.lab.chaos.kinds import During
from paramserver.lab.chaos.observed import SCRIPT, SLOW, Digests, Observed
from paramserver.lab.chaos.overview import total
from paramserver.lab.chaos.result import NO_ERROR, Around, Distribution, FaultResult, Growth, Stage, Summary
from paramserver.lab.scripts.script import hang

DURING_STEPS_MIN = 3
"""The number of steps that every worker must complete during a fault that should not stop training."""
FLAT_MB_PER_MINUTE = 10.0
FLAT_DESCRIPTORS_PER_MINUTE = 2.0
PROBLEMS_SHOWN_MAX = 20
_TIMES = ("before_s", "start_s", "end_s", "healed_s", "until_s")

Reference = Mapping[int, Sequence[str]]
"""The expected digest of each block of the digits model, by version."""


@dataclass(slots=True, kw_only=True)
class InjectedFault:
    """The record of one injected fault.

    Times are seconds of CLOCK_MONOTONIC. `before_s` is the start of the undisturbed period before the fault, and
    `FaultResult` explains the other times. `commits` and `terms` hold the commit indexes and the terms, summed over all
    groups, at `before_s`, `start_s`, `end_s` and `until_s`.
    """

    kind: str
    repetition: int
    during: During
    follower: bool
    target: str = ""
    parameters: dict[str, Any] = field(default_factory=dict)
    before_s: float
    start_s: float
    end_s: float
    healed_s: float
    until_s: float
    commits: tuple[int, int, int, int] = (0, 0, 0, 0)
    terms: tuple[int, int, int, int] = (0, 0, 0, 0)
    hang: bool = False
    problem: str = ""
    """The error, if the fault could not be injected or removed, or the cluster did not recover."""
    unseen: list[str] = field(default_factory=list)
    """The replicas that could not be read after the fault."""
    notes: list[str] = field(default_factory=list)
    acts: list[float] = field(default_factory=list)
    workers: list[list[float]] = field(default_factory=list)
    lag_ms: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """The settings of a stage that its results depend on. `origin_s` is the start time of the run."""

    stage: str
    origin_s: float
    margin: int
    proxied: bool


def versions_wanted(observed: Observed) -> set[int]:
    return {version for sample in observed.digests for version in sample.versions}


def differing(samples: Iterable[Digests], reference: Reference) -> list[str]:
    """Describe each block that differs from the run without faults. The list is empty if all are bit-identical."""
    found = []
    for sample in samples:
        for block, version, digest in sample.each():
            right = reference.get(version)
            if right is None or block >= len(right) or right[block] != digest:
                where = f" on node {sample.node}" if sample.node else ""
                found.append(
                    f"block {block} of the digits at version {version}{where}: "
                    "weights differ from the run without faults"
                )
    return found


def named(kind: str, target: str) -> str:
    """A fault that could not be injected has no target."""
    return f"{kind} ({target})" if target else kind


def _without_pauses(
    injected: Sequence[InjectedFault], observed: Observed, one: InjectedFault
) -> tuple[list[InjectedFault], Observed]:
    """Return the faults and the steps on a clock that stops during the script's own pauses, for measuring `one`."""
    if not observed.pauses:
        return list(injected), observed
    clock = FaultClock(observed.pauses, (one.start_s, one.end_s) if one.kind == "pause_worker" else (0.0, 0.0))
    faults = []
    for fault in injected:
        times: dict[str, Any] = {name: clock(getattr(fault, name)) for name in _TIMES}
        faults.append(replace(fault, **times, acts=[clock(at_s) for at_s in fault.acts]))
    workers = [replace(worker, times=[clock(at_s) for at_s in worker.times]) for worker in observed.workers]
    return faults, Observed(workers)


def stall_ms(one: InjectedFault, observed: Observed) -> float | None:
    """Return a fault's stall. Later steps do not change it, so its progress line and the report agree."""
    (one,), observed = _without_pauses([one], observed, one)
    workers = [*(worker.times for worker in observed.workers), *one.workers]
    return None if one.hang else _rounded(stalls.stall_ms(workers, one.start_s, one.end_s, usual_until_s=one.start_s))


def checks(observed: Observed, since_s: float, counts: tuple[int, int, int], *, identical: bool) -> dict[str, Any]:
    """Return the fields of a result that hold the checks since `since_s`. A check that was not made is None."""
    found = dict(zip(("lost", "duplicated", "stale_reads"), counts, strict=True))
    weights = identical if since_s < observed.compared_until_s else None
    if SCRIPT in observed.loads():  # A script can prove that updates were lost, but not that none were.
        return {**{name: count or None for name, count in found.items()}, "bit_identical": weights}
    return {**found, "bit_identical": weights}


def judge(
    injected: Sequence[InjectedFault], observed: Observed, reference: Reference, conditions: Conditions
) -> tuple[FaultResult, ...]:
    """Return the result of each fault, in order.

    A problem observed between two faults is attributed to the second, so that no observation is ignored.
    """
    usual = undisturbed(injected, observed)
    found = []
    known = _Known()
    since_s = float("-inf")
    for at, one in enumerate(injected):
        lost, duplicated = known.more(observed, one.until_s)
        faults, steps = _without_pauses(injected, observed, one)
        timing = _timing(faults[at], steps, undisturbed(faults, steps) if observed.pauses else usual)
        timing["stalled_until_ms"] = _ms(_stalled_until_s(one, observed, steps), conditions)
        found.append(_judge(one, observed, reference, conditions, timing, lost, duplicated, since_s))
        since_s = one.until_s
    return tuple(found)


def beyond(injected: Sequence[InjectedFault], observed: Observed) -> tuple[int, int]:
    """Return the numbers of lost and duplicated updates that were first observed after the last fault.

    Updates that are missing from the last linearizable read also count as lost. This covers a stage that ended early,
    whose replicas get no final check.
    """
    known = _Known()
    for one in injected:
        known.more(observed, one.until_s)
    last = max((read for read in observed.reads if read.node == 0), key=lambda read: read.ended_s, default=None)
    return known.more(observed, float("inf"), lacking=last.missing if last is not None else 0)


def stale_beyond(injected: Sequence[InjectedFault], observed: Observed) -> int:
    """Return the number of stale reads after the last fault."""
    since_s = injected[-1].until_s if injected else float("-inf")
    return sum(read.stale for read in observed.reads if read.ended_s >= since_s)


def undisturbed(injected: Sequence[InjectedFault], observed: Observed) -> dict[str, Distribution]:
    """Return each workload's step times before the first fault, and between each recovery and the next fault."""
    calm: list[tuple[float, float]] = []
    since = float("-inf")
    for one in injected:
        calm.append((since, one.start_s))
        since = one.healed_s
    calm.append((since, injected[-1].until_s if injected else float("inf")))
    found = {}
    for load in observed.loads():
        lengths = []
        for worker in observed.workers:
            if worker.load == load:
                pairs = figures.gaps(worker.times)
                lengths += [
                    (end - begin) * 1000
                    for begin, end in pairs
                    if any(start <= begin and end < limit for start, limit in calm)
                ]
        found[load] = figures.distribution(lengths)
    return found


class _Known:
    """Tracks the lost and duplicated updates counted so far, so that each is counted only once."""

    def __init__(self) -> None:
        self._lost = self._duplicated = 0

    def more(self, observed: Observed, until_s: float, *, lacking: int = 0) -> tuple[int, int]:
        samples = [*observed.replicas, *(sample for worker in observed.workers for sample in worker.counted)]
        missing = [sample.missing for sample in samples if sample.time_s < until_s]
        extra = [sample.extra for sample in samples if sample.time_s < until_s]
        extra += [read.extra for read in observed.reads if read.ended_s < until_s]
        lost, duplicated = max([lacking, *missing]), max(extra, default=0)
        new = max(0, lost - self._lost), max(0, duplicated - self._duplicated)
        self._lost, self._duplicated = max(lost, self._lost), max(duplicated, self._duplicated)
        return new


def _judge(
    one: InjectedFault,
    observed: Observed,
    reference: Reference,
    conditions: Conditions,
    timing: Mapping[str, Any],
    lost: int,
    duplicated: int,
    since_s: float,
) -> FaultResult:
    reads = [read for read in observed.reads if one.start_s <= read.ended_s < one.until_s]
    samples = [sample for sample in observed.digests if one.start_s <= sample.time_s < one.until_s]
    answered = [read.ended_s for read in observed.reads if read.node == 0]
    errors = [
        error.name
        for worker in observed.workers
        for error in worker.errors
        if one.start_s <= error.time_s < one.until_s
    ]
    steps = Around(
        before=_slowest(observed, one.before_s, one.start_s),
        during=_slowest(observed, one.start_s, one.end_s),
        after=_slowest(observed, one.healed_s, one.until_s),
    )
    different = differing((sample for sample in observed.digests if since_s <= sample.time_s < one.until_s), reference)
    different += [what for time_s, what in observed.differences if since_s <= time_s < one.until_s]
    stale = sum(read.stale for read in observed.reads if since_s <= read.ended_s < one.until_s)
    script = SCRIPT in observed.loads()
    unread_ms = figures.without_answer_ms(answered, one.start_s, one.until_s, figures.READS_LEAST_S)
    return FaultResult(
        kind=one.kind,
        repetition=one.repetition,
        stage=conditions.stage,
        target=one.target,
        start_ms=_ms(one.start_s, conditions),
        end_ms=_ms(one.end_s, conditions),
        healed_ms=_ms(one.healed_s, conditions),
        until_ms=_ms(one.until_s, conditions),
        invalid=_invalid(
            one, steps, reads=script or len(reads), samples=script or len(samples), margin=conditions.margin
        )
        or _unread(one, observed),
        error=errors[0] if errors else NO_ERROR,
        hang=one.hang,
        **timing,
        lag_ms=one.lag_ms,
        redundancy_ms=None if one.hang or one.problem else _rounded((one.healed_s - one.end_s) * 1000),
        steps=steps,
        commits=Around(
            before=one.commits[1] - one.commits[0],
            during=one.commits[2] - one.commits[1],
            after=one.commits[3] - one.commits[2],
        ),
        reads_unavailable_ms=None if script else round(unread_ms, 1),
        **checks(observed, since_s, (lost, duplicated, stale), identical=not different),
        leader_changes=one.terms[3] - one.terms[1],
        proxied=conditions.proxied,
        readers=reader_impact.figures(observed.calls_between(one.start_s, one.until_s)),
        went_back=observed.went_back(since_s, one.until_s),
        notes=(*one.notes, *([one.problem] if one.problem else []), *different[:3]),
    )


def _timing(one: InjectedFault, observed: Observed, usual: Mapping[str, Distribution]) -> dict[str, Any]:
    """Return the fields of a result that measure how much the fault has delayed the steps."""
    workers = [worker.times for worker in observed.workers]
    ends = [(times, one.until_s) for times in workers] + [(times, times[-1]) for times in one.workers]
    unwritten = (figures.without_answer_ms(times, one.start_s, end_s, figures.WRITES_LEAST_S) for times, end_s in ends)
    recovery = stalls.stall_ms(workers, one.end_s, one.until_s, until_s=one.until_s, usual_until_s=one.start_s)
    p99_ms, ratio = _slower(one, observed, usual)
    parameters = dict(one.parameters)
    if one.acts:
        limits = [*one.acts[1:], one.end_s]
        stalls_ms = [stalls.stall_ms(workers, at, limit) for at, limit in zip(one.acts, limits, strict=True)]
        parameters["stalls_ms"] = [round(stall, 2) for stall in stalls_ms if stall is not None]
    return {
        "parameters": parameters,
        "stall_ms": stall_ms(one, observed),
        "recovery_stall_ms": _rounded(recovery),
        "writes_unavailable_ms": round(max(unwritten, default=0.0), 1),
        "step_p99_ms": _rounded(p99_ms),
        "step_p99_ratio": _rounded(ratio),
    }


def _stalled_until_s(one: InjectedFault, observed: Observed, without_pauses: Observed) -> float:
    """Return the time of the step that ended the longest gap during the fault or its recovery."""
    gaps = [
        (end_s - begin_s, real_end_s)
        for real, worker in zip(observed.workers, without_pauses.workers, strict=True)
        for (begin_s, end_s), (real_begin_s, real_end_s) in zip(
            pairwise(worker.times), pairwise(real.times), strict=True
        )
        if real_end_s >= one.start_s and real_begin_s < one.until_s
    ]
    return one.until_s if one.hang or not gaps else min(one.until_s, max(gaps)[1])


def _invalid(one: InjectedFault, steps: Around, *, reads: int, samples: int, margin: int) -> str:
    """Return why the fault is inconclusive, or "" if it is valid. A fault that caused a hang is always valid."""
    if one.hang:
        return ""
    if one.problem:
        return f"the fault could not be injected or removed: {one.problem.splitlines()[0]}"
    reasons = [f"not checked: {what}" for what in one.unseen]
    if steps.before < margin:
        reasons.append(f"{counted(steps.before, 'step')} before it, not {margin}")
    if one.during is During.STEPS and steps.during < DURING_STEPS_MIN:
        reasons.append(f"{counted(steps.during, 'step')} while it was active, not {DURING_STEPS_MIN}")
    if steps.after < margin:
        reasons.append(f"{counted(steps.after, 'step')} after it, not {margin}")
    if not reads:
        reasons.append("no linearizable read succeeded")
    if not samples:
        reasons.append("the weights of the digits model were not checked")
    return "; ".join(reasons)


def _unread(one: InjectedFault, observed: Observed) -> str:
    """Readers that never recover cannot go back, so their silence must not pass."""
    if one.hang or one.problem:
        return ""
    missing = {some.reader for some in observed.reader_calls} - observed.served_readers(one.healed_s, one.until_s)
    return f"no lookup of reader {min(missing)} succeeded after it" if missing else ""


def _slowest(observed: Observed, start_s: float, end_s: float) -> int:
    return min((worker.count(start_s, end_s) for worker in observed.workers if worker.load not in SLOW), default=0)


def _slower(
    one: InjectedFault, observed: Observed, usual: Mapping[str, Distribution]
) -> tuple[float | None, float | None]:  # fmt: skip
    """Return the p99 step time around the fault and its ratio to the usual p99, for the most affected workload."""
    worst: tuple[float | None, float | None] = (None, None)
    for load in observed.loads():
        lengths = [
            length * 1000
            for worker in observed.workers
            if worker.load == load
            for length in stalls.around(worker.times, one.start_s, one.healed_s)
        ]
        p99, known = figures.percentile(lengths, 0.99), usual[load].p99
        if p99 is not None and known and (worst[1] is None or p99 / known > worst[1]):
            worst = (p99, p99 / known)
    return worst


def _ms(time_s: float, conditions: Conditions) -> float:
    return round((time_s - conditions.origin_s) * 1000, 1)


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 2)


def _largest(values: Iterable[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


# --- the whole run


def summary(faults: Sequence[FaultResult], stages: Sequence[Stage]) -> Summary:
    valid = [one for one in faults if one.valid]
    by_kind: dict[str, list[float]] = {}
    for one in valid:
        by_kind.setdefault(one.kind, []).extend([one.stall_ms] if one.stall_ms is not None else [])
        if "stalls_ms" in one.parameters:
            by_kind.setdefault("transfer", []).extend(one.parameters["stalls_ms"])
    both: list[FaultResult | Stage] = [*faults, *stages]
    return Summary(
        faults=len(valid),
        invalid=len(faults) - len(valid),
        lost=total(one.lost for one in both),
        duplicated=total(one.duplicated for one in both),
        stale_reads=total(one.stale_reads for one in both),
        not_identical=total(None if one.bit_identical is None else not one.bit_identical for one in both),
        hangs=sum(one.hang for one in faults),
        stall_ms={kind: figures.distribution(values) for kind, values in sorted(by_kind.items())},
        elections_without_fault=sum(stage.elections or 0 for stage in stages),
        lag_without_fault_ms=_largest(stage.lag_ms for stage in stages),
        lag_ms=_largest([*(stage.lag_ms for stage in stages), *(one.lag_ms for one in faults)]),
        redundancy_ms=_largest(one.redundancy_ms for one in faults),
    )


def problems(
    faults: Sequence[FaultResult],
    stages: Sequence[Stage],
    *,
    planned: int,
    growth: Sequence[Growth] = (),
    failed: Sequence[str] = (),
    hang_s: float = 15.0,
) -> tuple[str, ...]:
    """Return all failed checks, including invalid faults. `failed` lists the errors that occurred during the stages."""
    found = list(failed)
    for number, one in enumerate(faults, start=1):
        name = f"fault {number}, {named(one.kind, one.target)}"
        for wrong, said in (
            (one.invalid, f"invalid: {one.invalid}"),
            (one.hang, f"hang: a worker completed {hang(hang_s)}"),
            (one.lost, f"{one.lost} acknowledged updates are lost"),
            (one.duplicated, f"{one.duplicated} updates were applied twice"),
            (one.stale_reads, f"{one.stale_reads} linearizable reads were stale"),
            (one.went_back, f"{counted(one.went_back or 0, 'read')} went back in time"),
            (one.bit_identical is False, "weights differ from the run without faults"),
        ):
            if wrong:
                found.append(f"{name}: {said}")
    found += [f"end of stage {stage.name}: {what}" for stage in stages for what in stage.final]
    if len(faults) < planned:
        found.append(f"{planned - len(faults)} of {planned} faults were not completed")
    for one_growth in growth:
        found += grows(one_growth)
    return tuple(found)


def grows(one: Growth) -> list[str]:
    name = f"node {one.node}, start {one.incarnation}"
    found = []
    if one.rss_mb_per_minute is not None and one.rss_mb_per_minute > FLAT_MB_PER_MINUTE:
        found.append(f"{name}: memory grew by {one.rss_mb_per_minute} MB per minute")
    if one.descriptors_per_minute is not None and one.descriptors_per_minute > FLAT_DESCRIPTORS_PER_MINUTE:
        found.append(f"{name}: descriptors grew by {one.descriptors_per_minute} per minute")
    return found
