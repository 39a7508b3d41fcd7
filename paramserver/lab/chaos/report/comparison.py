"""Renders several chaos runs side by side as one HTML page."""

from __future__ import annotations

import re
from collections.abc import Mapping

from paramserver.lab.chaos.overview import replication, script_of, stalls
from paramserver.lab.chaos.report import page
from paramserver.lab.chaos.report.look import FINE, outcome
from paramserver.lab.chaos.result import ChaosResult
from paramserver.lab.chaos.targets import by_target


def comparison(runs: Mapping[str, ChaosResult]) -> str:
    """Return the HTML document, with one column for each run. `runs` maps the name of a file to its result."""
    facts, names = [{"file": file, **_facts(one)} for file, one in runs.items()], _names(runs)
    parts = [page.table(("", *names), [[name, *(one[name] for one in facts)] for name in facts[0]], "facts")]
    if len({repr(({**one.loads, "servers": {}}, one.machine)) for one in runs.values()}) > 1:
        parts.append("<p class=bad>The runs differ in their workloads or machines, which also affects the stalls.</p>")
    rows: list[list[object]] = []
    for target, kinds in by_target(fault.kind for one in runs.values() for fault in one.faults).items():
        rows += [[target], *([kind, *(_cell(one, kind) for one in runs.values())] for kind in kinds)]
    parts += ["<h2>Worst stall by kind of fault</h2>", page.table(("fault", *names), rows, "numbers")]
    return page.document(f"Faults: {len(runs)} runs compared", parts)


def _names(runs: Mapping[str, ChaosResult]) -> list[str]:
    """Name each run by the settings in which the runs differ, or by its file if these do not tell all runs apart."""
    settings = [_settings(one) for one in runs.values()]
    keys = dict.fromkeys(key for one in settings for key in one)
    differing = [key for key in keys if len({one.get(key) for one in settings}) > 1]
    names = [", ".join(f"{key} {one.get(key, 'default')}".strip() for key in differing) for one in settings]
    return names if len(set(names)) == len(names) else list(runs)


def _settings(result: ChaosResult) -> dict[str, object]:
    flags = re.findall(r"--([\w-]+)[ =]?((?!--)\S*)", str(result.loads.get("servers", {}).get("flags", "")))
    return {
        "durability": result.durability,
        **dict(flags),
        "paramserver": result.versions.get("paramserver"),
        "workload": script_of(result) or result.suite,
        "seed": result.seed,
    }


def _facts(result: ChaosResult) -> dict[str, object]:
    return {
        "verdict": page.Raw(page.badge(result) + page.problems(result)),
        "most expensive faults": page.Raw(page.expensive(result)),
        "bit-identical": page.identical([*result.faults, *result.stages]) if result.faults else page.DASH,
        "step time without faults, ms": page.step_times(result.stages[0]) if result.stages else page.DASH,
        **replication(result),
        "command": page.code(result.command),
        "versions": page.said(result.versions),
        "machine": page.said(result.machine),
    }


def _cell(result: ChaosResult, kind: str) -> object:
    some = [one for one in result.faults if one.kind == kind]
    if wrong := sorted({outcome(one) for one in some} - {FINE}):
        return page.bad("; ".join(wrong))
    if not some:
        return "not run"
    stall, recovery = stalls(one.stall_ms for one in some), stalls(one.recovery_stall_ms for one in some)
    sample = f"median of {stall.n}: {page.ms(stall.p50)}" if stall.n > 1 else "1 sample"
    # Equal values are one stall that lasted into the recovery.
    later = "" if recovery.max == stall.max else f"; in recovery {page.ms(recovery.max)} ms"
    return page.Raw(f"<b>{page.ms(stall.max)} ms</b> ({sample}){later}")
