"""Connects the identities in a model's positions with a `KafkaSource`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from paramserver.wire.offsets import Partition, Progress
from paramserver.worker.api.streams.kafka import KafkaSource, Tracking
from paramserver.worker.api.streams.reader import BatchReader


class KafkaReader(BatchReader):
    """With `needs_all`, a failure of another rank's partition is an error too, because the ranks end together."""

    kind = "Kafka"

    def __init__(
        self, source: KafkaSource, owns: Callable[[Partition], bool], *, needs_all: bool, size: int, skip_expired: bool
    ) -> None:
        super().__init__(source, owns, size=size, skip_expired=skip_expired)
        self._kafka, self._topic = source, Tracking(lambda partition: needs_all or owns(partition))

    async def start(self, stored: Progress, own: Progress | None = None) -> None:
        self._topic.topic_id, self._topic.marks = stored.identity, dict(stored.marks)
        self._kafka._track(self._topic)
        await super().start(stored, own)

    def _is_failing(self) -> bool:
        return self._topic.failing

    def _identified(self, progress: Progress) -> Progress:
        marks = {one: mark for one, mark in self._topic.marks.items() if one in progress.offsets}
        return replace(progress, identity=self._topic.topic_id, marks=marks)
