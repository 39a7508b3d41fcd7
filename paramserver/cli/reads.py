"""Formats the lookups and pulls of the last ten seconds for `paramserver status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from paramserver.cli.text import escape, table

if TYPE_CHECKING:
    from paramserver.admin.status import Answer
    from paramserver.server.observe.read_summary import ReadSummary

HEAD = ("model", "read", "consistency", "per s", "rejected/s", "p50", "p99", "staleness p99")


def recent(answers: Sequence[Answer]) -> list[ReadSummary]:
    from paramserver.admin.status import reached
    from paramserver.server.observe.read_summary import summaries

    return summaries(report for node in reached(answers) for report in node.reads)


def lines(answers: Sequence[Answer], width: int | None = None) -> list[str]:
    rows = [_row(one) for one in recent(answers)]
    return ["", *table(HEAD, rows, width, keys=3)] if rows else []


def _row(one: ReadSummary) -> tuple[str, ...]:
    from paramserver.server.observe.reads import AGES_MS, DURATIONS_S, UNCONFIRMED

    labels = map(escape, (one.model, one.kind, one.consistency))
    rates = (f"{rate:.0f}" if rate >= 10 or not rate else f"{rate:.1f}" for rate in (one.per_s, one.rejected_per_s))
    latencies = (_limit(seconds, DURATIONS_S[-1]) for seconds in (one.p50_seconds, one.p99_seconds))
    staleness = "UNKNOWN" if one.consistency == UNCONFIRMED else _limit(one.staleness_p99_seconds, AGES_MS[-1] / 1000)
    return (*labels, *rates, *latencies, staleness)


def _limit(seconds: float | None, highest_s: float) -> str:
    if seconds is None:
        return "-"
    if seconds > highest_s:
        return f">{highest_s:g} s"
    return f"<{seconds:g} s" if seconds >= 1 else f"<{seconds * 1000:g} ms"
