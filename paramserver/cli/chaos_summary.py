"""A fault run for people at a terminal: the verdict in words, and a line for each kind of fault.

Invariant: figures fit 80 columns. All of them are in the Markdown of `paramserver.lab.chaos.table`, for files and
pipes.
"""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING

from paramserver.cli.text import SENTENCE_MAX, escape, listing
from paramserver.lab.chaos.figures import distribution
from paramserver.lab.chaos.table import network_lines

if TYPE_CHECKING:
    from paramserver.lab.chaos.result import ChaosResult, FaultResult

HEAD = ("fault", "times", "median stall", "worst stall", "result")


def lines(result: ChaosResult) -> list[str]:
    summary = result.summary
    failed = len(result.problems)
    verdict = f"{failed} check{'s' * (failed != 1)} failed" if failed else "Nothing was lost"
    out = [
        f"{verdict}: {summary.faults} fault{'s' * (summary.faults != 1)} in {result.seconds:.0f} s.",
        f"  updates lost: {summary.lost}",
        f"  updates applied twice: {summary.duplicated}",
        f"  stale reads: {summary.stale_reads}",
        f"  faults that changed the weights: {summary.not_identical}",
        f"  faults after which training did not resume: {summary.hangs}",
        "",
    ]
    kinds: dict[str, list[FaultResult]] = {}
    for one in result.faults:
        kinds.setdefault(one.kind, []).append(one)
    out += listing(HEAD, [_row(kind, some) for kind, some in kinds.items()])
    out += [part for line in network_lines(result) for part in textwrap.wrap(escape(line, None), 80)]
    out += [f"not run: {escape(kind)}: {escape(why, SENTENCE_MAX)}" for kind, why in result.skipped.items()]
    out += [f"failed: {escape(problem, SENTENCE_MAX)}" for problem in result.problems]
    return out


def _row(kind: str, some: list[FaultResult]) -> tuple[str, ...]:
    """Faults that prove nothing have no figures."""
    valid = [one for one in some if one.valid]
    stalls = distribution(one.stall_ms for one in valid if one.stall_ms is not None)
    if any(one.lost or one.duplicated or one.stale_reads or one.hang or not one.bit_identical for one in valid):
        found = "FAILED"
    else:
        found = "inconclusive" if len(valid) < len(some) else "passed"
    return escape(kind), str(len(some)), _ms(stalls.p50), _ms(stalls.max), found


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f} ms"
