"""Formats a comparison as tables of plain text, which the terminal, the HTML page and the manual share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.common.listing import counted
from paramserver.lab.chaos.compare import cost, measures
from paramserver.lab.chaos.compare.cost import Assumptions
from paramserver.lab.chaos.compare.intervals import VALUES_MIN, Estimate, estimate
from paramserver.lab.chaos.compare.settings import Comparison, Setting, described, differing
from paramserver.lab.chaos.figures import distribution
from paramserver.lab.chaos.report.look import FINE, outcome

DASH = "-"
LONGER, SHORTER, NOISE, TOO_FEW = "longer", "shorter", "within the noise", "too few rounds"
STEP = "step time"
INTERVAL = "95% interval"


@dataclass(frozen=True, slots=True)
class Table:
    """A row with one cell is the heading of the rows below it."""

    title: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    notes: Sequence[str] = ()


def stalls(comparison: Comparison) -> Table:
    rows: list[Sequence[str]] = []
    for kind in measures.kinds(comparison):
        rows += [[kind], *(_stall_row(one, kind) for one in comparison.settings)]
    notes = ["Each run contributes its median stall to the median and its confidence interval."]
    if any(len(one.runs) < VALUES_MIN for one in comparison.settings):
        notes += [f"An interval needs {VALUES_MIN} runs per setting: paramserver chaos compare --rounds {VALUES_MIN}."]
    return Table("Stalls, ms", ("setting", "faults", "median", INTERVAL, "worst", "worst in recovery"), rows, notes)


def _stall_row(setting: Setting, kind: str) -> list[str]:
    some = measures.faults(setting, kind)
    valid = [one for one in some if one.valid and one.stall_ms is not None]
    wrong = sorted({outcome(one) for one in some} - {FINE})
    count = f"{len(valid)} of {len(some)}: {'; '.join(wrong)}" if wrong else str(len(some)) if some else "not run"
    worst = (
        distribution(one.stall_ms or 0.0 for one in valid).max,
        max(map(measures.later_ms, valid), default=0.0) or None,
    )
    return [setting.name, count, *_estimated(estimate(measures.stalls(setting, kind).values())), *map(_ms, worst)]


def steps(comparison: Comparison) -> Table:
    rows = []
    for one in comparison.all:
        step = estimate(measures.steps(one).values())
        rows.append([one.name, *_estimated(step), *_estimated(_added_ms(comparison, one), "+")])
    notes = ["All processes share one machine, so the replicas also compete with the workers for its cores and disk."]
    if any(measures.is_slowed(run) for one in comparison.all for run in one.runs.values()):
        notes += ["Runs in which the script's steps were delayed are left out. Let the script train for more steps."]
    head = ("setting", "median", INTERVAL, "added by replication", INTERVAL)
    return Table("Step time without faults, ms", head, rows, notes)


def _added_ms(comparison: Comparison, setting: Setting) -> Estimate | None:
    alone = comparison.unreplicated_for(setting)
    if alone is None or alone is setting:
        return None
    return measures.difference(measures.steps(alone), measures.steps(setting))


def differences(comparison: Comparison) -> Table:
    rows: list[Sequence[str]] = []
    for first, second in comparison.pairs():
        found = {
            kind: measures.difference(measures.stalls(first, kind), measures.stalls(second, kind))
            for kind in measures.kinds(comparison)
        }
        found[STEP] = measures.difference(measures.steps(first), measures.steps(second))
        own = [[name, *_estimated(one, "+"), _finding(one)] for name, one in found.items() if one]
        rows += [[_pair(comparison, first, second)], *(own or [["no common seed and fault", DASH, DASH, DASH]])]
    notes = [
        "Each round contributes the difference between two runs with the same faults.",
        "A difference is within the noise if its interval contains 0. That does not prove that the settings are equal.",
        "Between equal settings, up to one in 20 rows still shows a difference.",
    ]
    return Table("Differences, ms", ("measure", "median", INTERVAL, "finding"), rows, notes)


def _pair(comparison: Comparison, first: Setting, second: Setting) -> str:
    if first.name != described(first, comparison.keys):
        return f"{second.name} compared with {first.name}"
    keys = differing((first, second))
    common = described(first, [key for key in comparison.keys if key not in keys])
    return f"{described(second, keys)} compared with {described(first, keys)}" + f" ({common})" * bool(common)


def _finding(difference: Estimate) -> str:
    if difference.interval is None:
        return TOO_FEW
    return NOISE if not difference.excludes_zero else LONGER if difference.median > 0 else SHORTER


def costs(comparison: Comparison, assumed: Assumptions) -> Table:
    rate = assumed.failures_per_day
    rows = [[one.name, *_cost_cells(cost.replicated(comparison, one, assumed), assumed)] for one in comparison.settings]
    interval = _duration(cost.checkpoint_interval_s(rate, assumed))
    rows += [[f"checkpoints every {interval}", DASH, DASH, DASH, percent(cost.checkpoints_lost(rate, assumed)), DASH]]
    notes = [
        f"This assumes {assumed.checkpoint_s:g} s per checkpoint and {assumed.restart_s:g} s per restart.",
        "With checkpoints, every failure restarts the job, and their interval is the one that loses the least time.",
        "With replication, a failure costs the mean stall of the injected faults, including their recovery.",
        "Each killed worker counts as at least one restart, so the kinds of faults set that mean.",
        "The share of replication holds only for this workload, and shrinks if a step computes for longer.",
    ]
    added = {one.name: _added_ms(comparison, one) for one in comparison.settings}
    if unsure := [name for name, one in added.items() if one and not one.excludes_zero]:
        notes += [f"More rounds are needed to tell the cost of replication from noise for: {'; '.join(unsure)}."]
    if any(row[3] == DASH != row[2] for row in rows):
        notes += [
            "The total needs the step time with and without replication, which paramserver chaos compare measures."
        ]
    head = ("setting", "s per failure", "stalls", "replication", "total", "checkpoints win below")
    return Table(f"Training time lost at {_rate(rate)}", head, rows, notes)


def _cost_cells(own: cost.Replicated | None, assumed: Assumptions) -> list[str]:
    if own is None:
        return ["a hang, or no valid fault", *[DASH] * 4]
    cells = [_digits(own.failure_s), percent(own.stalled(assumed.failures_per_day))]
    if own.step_share is None:
        return [*cells, *[DASH] * 3]
    rate = cost.break_even(own, assumed)
    limit = "never" if not rate else "any rate" if math.isinf(rate) else f"{_digits(rate)} per day"
    return [*cells, percent(own.step_share), percent(own.lost(assumed.failures_per_day)), limit]


def _rate(per_day: float) -> str:
    return f"{counted(int(per_day), 'failure') if per_day == int(per_day) else f'{per_day:g} failures'} per day"


def _estimated(value: Estimate | None, sign: str = "") -> list[str]:
    if value is None:
        return [DASH, DASH]
    return [_ms(value.median, sign), " to ".join(_ms(end, sign) for end in value.interval) if value.interval else DASH]


def _ms(value: float | None, sign: str = "") -> str:
    return DASH if value is None else f"{value:{sign},.{0 if abs(value) >= 100 else 1}f}"


def _digits(value: float) -> str:
    """Format a number with two significant digits, and without an exponent."""
    return f"{value:,.{max(0, 1 - math.floor(math.log10(value))) if value > 0 else 0}f}"


def percent(share: float) -> str:
    return f"{_digits(100 * share)}%"


def _duration(seconds: float) -> str:
    unit, size = ("h", 3600) if seconds >= 7200 else ("min", 60) if seconds >= 120 else ("s", 1)
    return f"{_digits(seconds / size)} {unit}"
