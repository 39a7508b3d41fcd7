"""Formats the result of a chaos run as a Markdown table with one row per kind of fault."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.lab.chaos import overview, reader_impact
from paramserver.lab.chaos.figures import distribution
from paramserver.lab.chaos.result import ChaosResult, FaultResult
from paramserver.lab.chaos.targets import by_target
from paramserver.lab.markup import markdown as text
from paramserver.lab.markup import markdown_code as code

HEAD = (
    "fault", "n", "seen as", "stall p50", "p99", "max", "reads unavailable", "writes unavailable", "lost",
    "duplicated", "stale reads", "bit-identical", "leader changes",
)  # fmt: skip


def markdown(result: ChaosResult) -> str:
    summary = result.summary
    lines = [
        f"# Faults injected: {text(overview.title(result))}",
        "",
        f"Verdict: {result.verdict}. Cause: {text(overview.cause(result))}."
        + f" {overview.INCOMPLETE}" * result.incomplete,
        *map(text, overview.unchecked(result)),
        "",
        f"Most expensive faults: {text('; '.join(overview.most_expensive(result)) or 'none measured')}.",
        "",
        f"Faults: {summary.faults}; invalid: {summary.invalid}; hangs: {summary.hangs}.",
        "The table's times are in milliseconds; unavailable times are medians.",
        "",
        *(f"- {label}: {value}" for label, value in (overview.counts(result) | overview.replication(result)).items()),
        "",
        (
            f"{code(result.command)}: {text(result.machine.get('cores'))} cores of {text(result.machine.get('cpu'))}, "
            f"durability {text(result.durability)}, {result.seconds:g} s. To repeat this plan: {code(result.replay)}."
        ),
        "",
        _row(HEAD),
        _row(["---"] * len(HEAD)),
    ]
    valid = [one for one in result.faults if one.valid]
    for target, kinds in by_target(one.kind for one in valid).items():
        lines.append(_row([f"**{target}**", *[""] * (len(HEAD) - 1)]))
        lines += [_row(row(kind, [one for one in valid if one.kind == kind])) for kind in kinds]
    lines += [
        _row([text(kind), "0", f"not run: {text(why)}", *[""] * (len(HEAD) - 3)])
        for kind, why in result.skipped.items()
    ]
    lines += [part for line in network_lines(result) for part in ("", text(line))]
    if readers := reader_impact.rows(result):
        lines += ["", "## Readers", "", _row(reader_impact.HEAD), _row(["---"] * len(reader_impact.HEAD))]
        lines += [*(_row([*map(text, cells)]) for cells in readers), "", *map(text, reader_impact.notes(result))]
    if result.problems:
        lines += ["", "## What failed", "", *(f"- {text(problem)}" for problem in result.problems)]
        lines += [f"- logs and data: {code(result.kept)}"] * bool(result.kept)
    return "\n".join([*lines, ""])


def network_lines(result: ChaosResult) -> list[str]:
    """Return lines that list the kinds of faults that ran on network namespaces and on proxies."""
    lines = []
    for label, stages in (
        ("Run on network namespaces", {stage.name for stage in result.stages if stage.namespaces}),
        ("Run through proxies", {stage.name for stage in result.stages if stage.proxied}),
    ):
        if kinds := sorted({one.kind for one in result.faults if one.stage in stages}):
            lines.append(f"{label}: {', '.join(kinds)}")
    return lines


def row(kind: str, some: Sequence[FaultResult]) -> list[str]:
    stalls = overview.stalls(one.stall_ms for one in some)
    reads = distribution(one.reads_unavailable_ms for one in some if one.reads_unavailable_ms is not None).p50
    writes = distribution(one.writes_unavailable_ms for one in some).p50
    counts = map(overview.total, zip(*((one.lost, one.duplicated, one.stale_reads) for one in some), strict=True))
    return [
        text(kind),
        str(len(some)),
        text(overview.seen_as(some)),
        *("-" if value is None else _ms(value) for value in (stalls.p50, stalls.p99)),
        _ms(stalls.max),
        *("-" if value is None else _ms(value) for value in (reads, writes, *counts)),
        {True: "yes", False: "NO", None: "-"}[overview.identical(some)],
        f"{sum(one.leader_changes for one in some) / len(some):.1f}",
    ]


def _ms(value: float | None) -> str:
    return "indefinite" if value is None else f"{value:.0f}"


def _row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
