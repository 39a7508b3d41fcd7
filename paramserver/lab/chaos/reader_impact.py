"""Computes what the readers of `--readers` experienced, and formats it for the text and the reports of a chaos run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from paramserver.lab.chaos.observed import PULLS, ReaderCalls
from paramserver.lab.chaos.result import ChaosResult, ReaderFigures, ReaderPoint

HEAD = ("fault", "reads", "calls", "failed", "per reader", "latency", "staleness")
POINT_MS = 200
WITHOUT_FAULT = "no fault"
EXPLANATION = (
    "Lookups by consistency, and all pulls, from each fault until the next one. Per reader is the most failed calls "
    "of one reader in one fault. Latency and staleness are the worst values."
)


def figures(recorded: Iterable[ReaderCalls]) -> tuple[ReaderFigures, ...]:
    """Return the figures of the lookups with each consistency, and of the pulls."""
    alike: dict[str, list[ReaderCalls]] = {}
    for one in recorded:
        alike.setdefault(one.reads, []).append(one)
    return tuple(_of_reads(name, some) for name, some in sorted(alike.items()))


def _of_reads(reads: str, some: Sequence[ReaderCalls]) -> ReaderFigures:
    failed = [(one.reader, error) for one in some for error in one.errors]
    return ReaderFigures(
        reads=reads,
        calls=sum(one.calls for one in some),
        errors=dict(Counter(error for _, error in failed)),
        failed_per_reader=max(Counter(reader for reader, _ in failed).values(), default=0),
        latency_ms=round(max(one.latency_ms for one in some), 1),
        staleness_ms=round(max(one.staleness_ms for one in some), 1),
    )


def points(recorded: Iterable[ReaderCalls], origin_s: float) -> tuple[ReaderPoint, ...]:
    """Return the timeline of all readers together. `origin_s` is the start time of the run."""
    bins: dict[int, list[ReaderCalls]] = {}
    for one in recorded:
        bins.setdefault(int((one.time_s - origin_s) * 1000) // POINT_MS * POINT_MS, []).append(one)
    return tuple(
        ReaderPoint(
            at_ms=at_ms,
            failed=sum(len(one.errors) for one in some),
            latency_ms=round(max(one.latency_ms for one in some), 1),
            staleness_ms=round(max(one.staleness_ms for one in some), 1),
        )
        for at_ms, some in sorted(bins.items())
    )


def merged(measured: Iterable[ReaderFigures]) -> list[ReaderFigures]:
    """Combine the figures of several faults or stages."""
    alike: dict[str, list[ReaderFigures]] = {}
    for one in measured:
        alike.setdefault(one.reads, []).append(one)
    return [
        ReaderFigures(
            reads=reads,
            calls=sum(one.calls for one in some),
            errors=dict(sum((Counter(one.errors) for one in some), Counter())),
            failed_per_reader=max(one.failed_per_reader for one in some),
            latency_ms=max(one.latency_ms for one in some),
            staleness_ms=max(one.staleness_ms for one in some),
        )
        for reads, some in sorted(alike.items())
    ]


def by_kind(result: ChaosResult) -> dict[str, list[ReaderFigures]]:
    """Return the figures without a fault, and those of each kind of fault. The result is empty without readers."""
    found = {WITHOUT_FAULT: merged(one for stage in result.stages for one in stage.readers)}
    for kind in dict.fromkeys(fault.kind for fault in result.faults):
        found[kind] = merged(one for fault in result.faults if fault.kind == kind for one in fault.readers)
    return {kind: some for kind, some in found.items() if some}


def rows(result: ChaosResult) -> list[tuple[str, ...]]:
    """Return the cells under HEAD. The text is not escaped."""
    return [
        (
            kind if one is some[0] else "",
            one.reads,
            str(one.calls),
            str(one.failed),
            str(one.failed_per_reader),
            f"{one.latency_ms:.0f} ms",
            "-" if one.reads == PULLS else f"{one.staleness_ms:.0f} ms",
        )
        for kind, some in by_kind(result).items()
        for one in some
    ]


def notes(result: ChaosResult) -> list[str]:
    """Return the sentences below the table."""
    errors = sum((Counter(one.errors) for some in by_kind(result).values() for one in some), Counter[str]())
    named = ", ".join(f"{count} {name}" for name, count in errors.most_common())
    return [EXPLANATION, f"Their errors: {named or 'none'}."]
