"""Renders several chaos runs side by side as one HTML page."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.lab.chaos.overview import replication, stalls
from paramserver.lab.chaos.report import page
from paramserver.lab.chaos.report.look import FINE, outcome
from paramserver.lab.chaos.result import ChaosResult
from paramserver.lab.chaos.targets import by_target


def comparison(runs: Mapping[str, ChaosResult]) -> str:
    """Return the HTML document, with one column for each named run."""
    facts = [_facts(one) for one in runs.values()]
    parts = [page.table(("", *runs), [[name, *(one[name] for one in facts)] for name in facts[0]], "facts")]
    if len({repr(({**one.loads, "servers": {}}, one.machine)) for one in runs.values()}) > 1:
        parts.append("<p class=bad>The runs differ in their workloads or machines, which also affects the stalls.</p>")
    rows: list[list[object]] = []
    for target, kinds in by_target(fault.kind for one in runs.values() for fault in one.faults).items():
        rows += [[target], *([kind, *(_cell(one, kind) for one in runs.values())] for kind in kinds)]
    parts += ["<h2>Worst stall by kind of fault</h2>", page.table(("fault", *runs), rows, "numbers")]
    return page.document(f"Faults: {len(runs)} runs compared", parts)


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
