"""Renders a comparison of chaos runs as one HTML page."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.common.listing import counted
from paramserver.lab.chaos import overview
from paramserver.lab.chaos.compare import tables
from paramserver.lab.chaos.compare.cost import Assumptions
from paramserver.lab.chaos.compare.settings import DEFAULT, Comparison, Setting, workload_of
from paramserver.lab.chaos.report import page
from paramserver.lab.chaos.report.page import Picture
from paramserver.lab.markup import html

STALLS, COST = "stalls.svg", "cost.svg"
VERDICTS = ("failed", "incomplete", "unverified", "passed")
"""A setting gets the first of these verdicts that any of its runs has."""


def comparison(compared: Comparison, assumed: Assumptions, pictures: Mapping[str, Picture]) -> str:
    """Return the HTML document. `pictures` has the charts by their file names."""
    settings = compared.settings
    rows: list[list[object]] = [[key, *(one.values.get(key, DEFAULT) for one in settings)] for key in compared.keys]
    rows += [["runs", *(len(one.runs) for one in settings)], ["verdict", *map(_verdict, settings)]]
    parts = [page.table(("", *(one.name for one in settings)), rows, "facts")]
    if len(set(map(workload_of, settings))) > 1:
        parts.append("<p class=bad>The runs differ in their workloads or machines, which also affects the stalls.</p>")
    else:
        loads = {name: load for name, load in settings[0].first.loads.items() if name != "servers"}
        parts.append(page.table((), [[f"load: {name}", page.said(load)] for name, load in loads.items()], "facts"))
    parts += [page.picture(pictures[STALLS])] if STALLS in pictures else []
    parts += [_table(tables.stalls(compared)), _table(tables.steps(compared))]
    parts += [_table(tables.differences(compared))] * bool(compared.pairs())
    parts += [_table(tables.costs(compared, assumed)), *([page.picture(pictures[COST])] if COST in pictures else [])]
    parts += ["<h2>Every run</h2>", _runs(compared), "<h2>Common settings</h2>", _common(compared)]
    runs = sum(len(one.runs) for one in compared.all)
    return page.document(f"Faults: {counted(len(settings), 'setting')} compared in {counted(runs, 'run')}", parts)


def _verdict(setting: Setting) -> page.Raw:
    worst = min(setting.runs.values(), key=lambda run: VERDICTS.index(run.verdict))
    problems = [f"seed {seed}: {one}" for seed, run in setting.runs.items() for one in run.problems]
    limits = [f"{overview.cause(worst)}."] * (worst.verdict in ("incomplete", "unverified")) + overview.unchecked(worst)
    return page.Raw(
        f'<p class="verdict {worst.verdict}">{worst.verdict}</p>'
        f"<ul class=problems>{''.join(f'<li>{html(one)}</li>' for one in problems)}</ul>"
        + "".join(f"<p class=note>{html(one)}</p>" for one in limits)
    )


def _table(table: tables.Table) -> str:
    notes = f"<p class=note>{html(' '.join(table.notes))}</p>"
    bold = {one: page.Raw(f"<b>{one}</b>") for one in (tables.LONGER, tables.SHORTER)}
    rows = [[bold.get(cell, cell) for cell in row] for row in table.rows]
    return f"<h2>{html(table.title)}</h2>{page.table(table.head, rows, 'numbers')}{notes}"


def _runs(compared: Comparison) -> str:
    runs = sorted(((run, one) for one in compared.all for run in one.runs.values()), key=lambda pair: pair[0].begun)
    rows = [
        [
            run.begun, one.name, run.seed, run.verdict if run.plan.get("faults") or run.problems else page.DASH,
            page.identical([*run.faults, *run.stages]) if run.faults else page.DASH,
            *overview.replication(run).values(), one.files[run.seed],
        ]
        for run, one in runs
    ]  # fmt: skip
    head = ("started", "setting", "seed", "verdict", "bit-identical", *overview.replication(runs[0][0]), "file")
    return page.table(head, rows, "numbers long")


def _common(compared: Comparison) -> str:
    first = compared.all[0]
    commands = dict.fromkeys(run.command for one in compared.all for run in one.runs.values())
    common = {key: value for key, value in first.values.items() if key not in compared.keys}
    return page.table((), [*(["command", page.code(one)] for one in commands), *common.items()], "facts long")
