"""A stream's positions omit the topic's ID and the marks of its partitions."""

import pytest

from paramserver.worker.api.streams.kafka_reader import KafkaReader

NAME = "topics_known_by_name"
HAZARD = "39: a recreated topic continues at the old topic's offsets (S28)"
CAUGHT_BY = ["tests/unit/worker/test_worker_sources.py::test_kafka_does_not_apply_offsets_to_a_recreated_topic"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KafkaReader, "_identified", lambda self, progress: progress)
