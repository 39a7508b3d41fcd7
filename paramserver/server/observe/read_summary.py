"""Reports a node's recent reads in its status, and merges the reports of all nodes for `status` and the page."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.observe.reads import AGES_MS, DURATIONS_S, ReadLabels, Reads
from paramserver.v1 import paramserver_pb2 as pb

BEYOND_S = 86_400.0
"""Replaces the infinite limit of a histogram's last bucket, which JSON cannot represent."""

Buckets = tuple[tuple[float, int], ...]
"""The upper limit in seconds and the count of each bucket that is not empty."""


@dataclass(frozen=True, slots=True)
class ReadsReport:
    """The reads of one model, kind and consistency that one node received during the last `seconds`."""

    model: str
    kind: str
    consistency: str
    seconds: float
    durations: Buckets
    ages: Buckets
    rejected: int


@dataclass(frozen=True, slots=True)
class ReadSummary:
    """The recent reads of one model, kind and consistency on all nodes.

    A percentile is the upper limit of its bucket. It is None if no read was served, or if none reported an age.
    """

    model: str
    kind: str
    consistency: str
    per_s: float
    rejected_per_s: float
    p50_seconds: float | None
    p99_seconds: float | None
    staleness_p99_seconds: float | None


def to_messages(reads: Reads) -> Iterator[pb.RecentReads]:
    def buckets(limits: Iterable[float], counts: Sequence[int]) -> list[pb.RecentReads.Bucket]:
        pairs = zip([*limits, math.inf], counts, strict=True)
        return [pb.RecentReads.Bucket(limit=limit, count=count) for limit, count in pairs if count]

    seconds, recent = reads.recent()
    for labels, counts in recent.items():
        yield pb.RecentReads(
            **labels._asdict(),
            seconds=seconds,
            durations=buckets(DURATIONS_S, counts.durations),
            ages=buckets((limit / 1000 for limit in AGES_MS), counts.ages),
            rejected=counts.rejections.total(),
        )


def from_message(message: pb.RecentReads) -> ReadsReport:
    def buckets(sent: Iterable[pb.RecentReads.Bucket]) -> Buckets:
        return tuple((min(one.limit, BEYOND_S), one.count) for one in sent)

    labels = message.model, message.kind, message.consistency
    return ReadsReport(*labels, message.seconds, buckets(message.durations), buckets(message.ages), message.rejected)


def summaries(reports: Iterable[ReadsReport]) -> list[ReadSummary]:
    """Merge the reports that have the same labels. The result is sorted by its labels."""
    alike: dict[ReadLabels, list[ReadsReport]] = {}
    for report in reports:
        if report.seconds > 0:
            alike.setdefault(ReadLabels(report.model, report.kind, report.consistency), []).append(report)
    return [
        ReadSummary(
            *labels,
            per_s=sum(count / one.seconds for one in some for _, count in one.durations),
            rejected_per_s=sum(one.rejected / one.seconds for one in some),
            p50_seconds=_percentile([one.durations for one in some], 0.5),
            p99_seconds=_percentile([one.durations for one in some], 0.99),
            staleness_p99_seconds=_percentile([one.ages for one in some], 0.99),
        )
        for labels, some in sorted(alike.items())
    ]


def _percentile(histograms: Iterable[Buckets], share: float) -> float | None:
    counts: Counter[float] = Counter()
    for histogram in histograms:
        counts.update(dict(histogram))
    needed, below = share * counts.total(), 0
    for limit in sorted(counts):
        below += counts[limit]
        if below >= needed:
            return limit
    return None
