"""Renders the result of a chaos run as one HTML page with tables and charts.

The page is self-contained, and its Content-Security-Policy forbids scripts and network access. All text from the result
is escaped, because names and errors may contain any characters. A missing value is shown as a dash, never 0.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from paramserver.lab.chaos import overview, reader_impact
from paramserver.lab.chaos.report.look import colour_of
from paramserver.lab.chaos.result import ChaosResult, FaultResult, Stage
from paramserver.lab.chaos.targets import by_target
from paramserver.lab.markup import html

NO_PICTURES = "The report has no charts, because matplotlib is missing: pip install 'paramserver[lab]'"
DASH = "–"
POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"
NOTES_SHOWN_MAX = 3


STYLE = """
:root{color-scheme:light}
body{font:15px/1.45 system-ui,sans-serif;margin:0 auto;padding:24px;max-width:1400px;color:#1d2430;background:#fff}
h1{font-size:24px;margin:0 0 12px}h2{font-size:18px;margin:32px 0 8px}
.verdict{display:inline-block;font-weight:700;padding:4px 14px;border-radius:4px;margin:0 0 12px;color:#fff}
.passed{background:#2a7d4f}.failed{background:#b3261e}.incomplete{background:#8a6500}
.unverified{background:#5a6472}
tbody th{background:#f3f5f8;border:0}ol{margin:0;padding-left:22px}
.cards{display:flex;flex-wrap:wrap;gap:10px;margin-bottom:12px}
.card{border:1px solid #d5dae1;border-radius:6px;padding:8px 16px;min-width:84px}
.card b{display:block;font-size:22px;font-variant-numeric:tabular-nums}.card span{color:#5a6472;font-size:13px}
.card.bad{border-color:#b3261e}.bad{color:#b3261e}
.wide{overflow-x:auto}.wide img{width:100%;min-width:900px;display:block}
table{border-collapse:collapse;font-size:13px;font-variant-numeric:tabular-nums}
th{text-align:left;vertical-align:bottom;
 font-weight:600;color:#3b4552;border-bottom:2px solid #c3cad4;padding:4px 8px}
td{border-bottom:1px solid #e6e9ee;padding:3px 8px;vertical-align:top}
.numbers td:nth-child(3){min-width:52px}.numbers tbody tr:hover{background:#f3f6fa}
.facts td:first-child{color:#5a6472;white-space:nowrap}
.long td{font-size:12px}.long td:first-child{white-space:nowrap}
code,pre{font:12.5px/1.4 ui-monospace,monospace;
 background:#f3f5f8;padding:1px 4px;border-radius:3px;overflow-wrap:anywhere}
pre{padding:10px;overflow-x:auto}
.note{color:#5a6472;font-size:13px;margin:4px 0 8px}
.problems{color:#b3261e}
.dot{display:inline-block;width:9px;height:9px;border-radius:50%;margin-right:6px}
"""


@dataclass(frozen=True, slots=True)
class Picture:
    """A chart and its caption (`says`). The SVG document is embedded as an image, so it cannot run scripts."""

    title: str
    says: str
    svg: bytes


@dataclass(frozen=True, slots=True)
class Raw:
    """HTML that this module built from escaped text, and that must not be escaped again."""

    html: str


def page(result: ChaosResult, pictures: Sequence[Picture]) -> str:
    """Return the complete HTML document."""
    parts = [
        verdict(result),
        "<h2>Most expensive faults</h2>",
        expensive(result),
        "<h2>Replication</h2>",
        table((), overview.replication(result).items(), "facts"),
        "<h2>By kind of fault</h2>",
        by_kind(result),
        *readers(result),
        *(picture(one) for one in pictures),
        *([] if pictures else [f"<p class=note>{html(NO_PICTURES)}</p>"]),
        "<h2>Every fault</h2>",
        every_fault(result),
        "<h2>Clusters</h2>",
        stages(result),
        *growth(result),
        "<h2>How and where it ran</h2>",
        how(result),
        environment(result),
        "<h2>The plan</h2>",
        "<details><summary>in the format of a plan file</summary>",
        f"<pre>{lines(json.dumps(result.plan, indent=1))}</pre></details>",
    ]
    return document(f"Faults: {overview.title(result)}", parts)


def document(title: str, parts: Iterable[str]) -> str:
    head = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'
        '<meta name="viewport" content="width=device-width">'
        f"<title>{html(title)}</title><style>{STYLE}</style></head>"
    )
    return f"{head}<body><h1>{html(title)}</h1>{''.join(parts)}</body></html>\n"


# --- parts


def verdict(result: ChaosResult) -> str:
    summary = result.summary
    failures = {"invalid": summary.invalid, **overview.counts(result), "hangs": summary.hangs}
    compared = (
        {"steps compared": f"{result.compared_steps or 0:,}"}
        if result.compared_steps or "weights" in result.unchecked
        else {}
    )
    cards = "".join(
        f'<div class="card{" bad" if failures.get(name) else ""}"><b>{value}</b><span>{name}</span></div>'
        for name, value in {"faults": summary.faults, **compared, **failures}.items()
    )
    found = f"{badge(result)}<div class=cards>{cards}</div>{problems(result)}"
    if result.kept:
        found += f"<p>Logs and data: <code>{html(result.kept)}</code></p>"
    return found


def badge(result: ChaosResult) -> str:
    cause = overview.INCOMPLETE if result.incomplete else "" if result.problems else overview.cause(result)
    return f'<p class="verdict {result.verdict}">{result.verdict}</p> {html(cause)}'


def problems(result: ChaosResult) -> str:
    unchecked = "".join(f"<p>{html(one)}</p>" for one in overview.unchecked(result))
    return "<ul class=problems>" + "".join(f"<li>{html(one)}</li>" for one in result.problems) + "</ul>" + unchecked


def expensive(result: ChaosResult) -> str:
    return "<ol>" + "".join(f"<li>{html(one)}</li>" for one in overview.most_expensive(result)) + "</ol>"


def how(result: ChaosResult) -> str:
    rows: list[list[object]] = [
        ["command", code(result.command)],
        ["to repeat this plan", code(result.replay)],
        ["started", f"{result.begun}, {result.seconds:g} s in total"],
        ["durability", result.durability],
    ]
    rows += [[f"load: {name}", said(load)] for name, load in result.loads.items()]
    return table((), rows, "facts")


KIND_HEAD = (
    "fault", "runs", "seen as", "worst stall ms", "median", "worst recovery stall ms", "median", "full redundancy ms",
    "reads unavailable ms", "writes unavailable ms", "p99 step time / baseline", "lost", "duplicated", "stale",
    "bit-identical", "leader changes",
)  # fmt: skip


def by_kind(result: ChaosResult) -> str:
    rows: list[list[object]] = []
    for target, kinds in by_target(one.kind for one in result.faults).items():
        rows += [[target], *(kind_row(kind, [one for one in result.faults if one.kind == kind]) for kind in kinds)]
    notes = ["Times are medians over the runs, unless a column states otherwise."]
    notes += ["A stall that lasts into the recovery appears in both columns."]
    notes += [f"{kind} was not run: {why}." for kind, why in result.skipped.items()]
    shown = [at for at in range(len(KIND_HEAD)) if any(row[at] != DASH for row in rows if len(row) > 1)]
    rows = [[row[at] for at in shown] if len(row) > 1 else row for row in rows]
    return table([KIND_HEAD[at] for at in shown], rows, "numbers") + f"<p class=note>{html(' '.join(notes))}</p>"


def readers(result: ChaosResult) -> list[str]:
    if not (rows := reader_impact.rows(result)):
        return []
    notes = html(" ".join(reader_impact.notes(result)))
    return ["<h2>Readers</h2>", table(reader_impact.HEAD, rows, "numbers"), f"<p class=note>{notes}</p>"]


def kind_row(kind: str, all_of: Sequence[FaultResult]) -> list[object]:
    valid = [one for one in all_of if one.valid]
    if not valid:
        return [kind, f"0 of {len(all_of)}", "invalid", *[DASH] * (len(KIND_HEAD) - 3)]
    stall = overview.stalls(one.stall_ms for one in valid)
    recovery = overview.stalls(one.recovery_stall_ms for one in valid)
    ratio = middle([one.step_p99_ratio for one in valid if one.step_p99_ratio is not None])
    return [
        kind, len(valid) if len(valid) == len(all_of) else f"{len(valid)} of {len(all_of)}", seen(valid),
        ms(stall.max), ms(stall.p50), ms(recovery.max), ms(recovery.p50),
        ms(middle([one.redundancy_ms for one in valid if one.redundancy_ms is not None])),
        ms(middle([one.reads_unavailable_ms for one in valid if one.reads_unavailable_ms is not None])),
        ms(middle([one.writes_unavailable_ms for one in valid])),
        DASH if ratio is None else f"{ratio:.1f}",
        wrong(overview.total(one.lost for one in all_of)), wrong(overview.total(one.duplicated for one in all_of)),
        wrong(overview.total(one.stale_reads for one in all_of)),
        identical(all_of),
        f"{sum(one.leader_changes for one in valid) / len(valid):.1f}",
    ]  # fmt: skip


def seen(some: Sequence[FaultResult]) -> object:
    return bad(overview.seen_as(some)) if any(one.hang for one in some) else overview.seen_as(some)


def picture(one: Picture) -> str:
    data = base64.b64encode(one.svg).decode()
    return (
        f"<h2>{html(one.title)}</h2><p class=note>{html(one.says)}</p><div class=wide>"
        f'<img alt="{html(one.title)}" src="data:image/svg+xml;base64,{data}"></div>'
    )


def every_fault(result: ChaosResult) -> str:
    head = (
        "#", "at s", "fault", "target", "parameters", "duration s", "seen as", "stall ms", "recovery stall ms",
        "steps before, during, after",
        "commits before, during, after", "lost", "duplicated", "stale", "bit-identical", "leader changes", "notes",
    )  # fmt: skip
    rows: list[list[object]] = []
    for number, one in enumerate(result.faults, start=1):
        mark = Raw(f'<span class=dot style="background:{colour_of(one)}"></span>')
        notes = [one.invalid] * bool(one.invalid) + list(one.notes[:NOTES_SHOWN_MAX])
        rows.append(
            [
                Raw(f"{mark.html}{number}"), f"{one.start_ms / 1000:.1f}", one.kind, one.target, said(one.parameters),
                f"{(one.end_ms - one.start_ms) / 1000:.2f}",
                seen([one]),
                ms(one.stall_ms), ms(one.recovery_stall_ms),
                f"{one.steps.before}, {one.steps.during}, {one.steps.after}",
                f"{one.commits.before}, {one.commits.during}, {one.commits.after}",
                wrong(one.lost), wrong(one.duplicated), wrong(one.stale_reads),
                identical([one]), one.leader_changes, "; ".join(notes),
            ]
        )  # fmt: skip
    return table(head, rows, "numbers long")


def stages(result: ChaosResult) -> str:
    head = (
        "cluster",
        "nodes",
        "network proxy",
        "disk and clock faults",
        "seconds",
        "step time without faults, ms",
        "final check",
    )
    rows: list[list[object]] = []
    fine = "all replicas agree" if result.unchecked else "all replicas are correct"
    for one in result.stages:
        rows.append(
            [
                one.name, one.nodes, "no, namespaces" if one.namespaces else yes(one.proxied), yes(one.seams),
                f"{(one.end_ms - one.start_ms) / 1000:.1f}", step_times(one),
                bad("; ".join(one.final)) if one.final else fine if one.checked else "not made",
            ]
        )  # fmt: skip
    return table(head, rows, "numbers")


def step_times(stage: Stage) -> str:
    return "; ".join(
        f"{load}: median {ms(overview.meaningful(some).p50)}, max {ms(some.max)}, n {some.n}"
        for load, some in stage.undisturbed.items()
    )


def growth(result: ChaosResult) -> list[str]:
    if not result.growth:
        return []
    head = (
        "server",
        "minutes",
        "MB at start",
        "at end",
        "max",
        "MB per minute",
        "descriptors at start",
        "at end",
        "max",
        "per minute",
    )
    rows = [
        [
            f"node {one.node}, start {one.incarnation}", f"{one.minutes:.1f}",
            *(f"{size:.0f}" for size in (one.rss_mb_begin, one.rss_mb_end, one.rss_mb_max)),
            number(one.rss_mb_per_minute),
            one.descriptors_begin, one.descriptors_end, one.descriptors_max, number(one.descriptors_per_minute),
        ]
        for one in result.growth
    ]  # fmt: skip
    return ["<h2>Memory and descriptors</h2>", table(head, rows, "numbers")]


def environment(result: ChaosResult) -> str:
    rows: list[list[object]] = [
        ["machine", said(result.machine)],
        ["versions", said(result.versions)],
        ["format of the result", result.format],
    ]
    return table((), rows, "facts")


# --- cells


def table(head: Sequence[str], rows: Iterable[Sequence[object]], kind: str) -> str:
    """Return a table. A row with one cell is the heading of the rows below it."""
    top = "".join(f"<th>{html(one)}</th>" for one in head)
    above = f"<thead><tr>{top}</tr></thead>" if top else ""
    body = ""
    for row in rows:
        cells = "".join(f"<td>{cell(one)}</td>" for one in row)
        body += f"<tr>{cells}</tr>" if len(row) > 1 else f"<tr><th colspan={len(head)}>{cell(row[0])}</th></tr>"
    return f'<div class=wide><table class="{kind}">{above}<tbody>{body}</tbody></table></div>'


def cell(value: object) -> str:
    return value.html if isinstance(value, Raw) else html(value)


def lines(text: str) -> str:
    """Escape text, but keep its line breaks."""
    return "\n".join(map(html, text.splitlines()))


def code(text: str) -> Raw:
    return Raw(f"<code>{html(text)}</code>")


def bad(text: str) -> Raw:
    return Raw(f"<b class=bad>{html(text)}</b>")


def wrong(count: int | None) -> object:
    return bad(str(count)) if count else DASH if count is None else 0


def identical(some: Sequence[FaultResult | Stage]) -> object:
    return {True: "yes", False: bad("no"), None: DASH}[overview.identical(some)]


def yes(value: bool) -> str:
    return "yes" if value else "no"


def said(values: Mapping[str, Any]) -> str:
    """Format a mapping as one line of `name value` pairs."""
    return ", ".join(f"{name} {_short(value)}" for name, value in values.items())


def _short(value: Any) -> str:
    return f"{value:g}" if isinstance(value, float) else value if isinstance(value, str) else json.dumps(value)


def ms(value: float | None) -> str:
    if value is None:
        return DASH
    return f"{value:,.0f}" if abs(value) >= 10 else f"{value:.1f}"


def number(value: float | None) -> str:
    return DASH if value is None else f"{value:.2f}"


def middle(values: Sequence[float]) -> float | None:
    return median(values) if values else None
