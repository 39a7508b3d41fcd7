"""Finds the kept versions of each `Run` in the catalogue, for the metrics and the monitoring page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from paramserver.model.run_versions import RUN_LAYOUT, Label, labels_of
from paramserver.server.catalogue.state import ModelRecord


def run_labels(models: Iterable[ModelRecord]) -> Iterator[tuple[ModelRecord, list[Label], int]]:
    """Yield each run that has a version, newest run first, with its last versions and the number of all.

    The versions are oldest first, and an unknown time is 0.
    """
    by_id = {one.model: one for one in list(models)}
    for _, model in sorted(by_id.items(), reverse=True):
        if model.published and model.published[-1].layout == RUN_LAYOUT:
            labels: list[Label] = []
            for one in model.published:
                own, count = labels_of(by_id[one.weights].spec) if one.weights in by_id else ([], 0)
                labels = own if count else labels + (own or [Label(one.version, one.size, 0)])
            yield model, labels, count or len(labels)
