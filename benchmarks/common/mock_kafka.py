"""The mock broker that librdkafka includes, on a loopback port of this process.

`confluent-kafka` does not expose the calls that control the mock, so this module calls the library that it has loaded.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from pathlib import Path

import confluent_kafka

TIMEOUT_S = 60


def _library() -> ctypes.CDLL:
    mapped = (line.split(maxsplit=5)[-1] for line in Path("/proc/self/maps").read_text().splitlines())
    library = ctypes.CDLL(next(path for path in mapped if "librdkafka" in Path(path).name))
    library.rd_kafka_conf_new.restype = ctypes.c_void_p
    library.rd_kafka_new.restype = library.rd_kafka_mock_cluster_new.restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    return library


class MockKafka:
    """Brokers that are numbered from 1, and keep about 5 MB per partition. Use them as a context manager."""

    def __init__(self, count: int = 1) -> None:
        self._library = library = _library()
        config = ctypes.c_void_p(library.rd_kafka_conf_new())
        library.rd_kafka_conf_set(config, b"log_level", b"0", None, ctypes.c_size_t(0))
        self._handle = ctypes.c_void_p(library.rd_kafka_new(0, config, None, ctypes.c_size_t(0)))
        self._cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(self._handle, count))
        self._count = count
        self.brokers: str = library.rd_kafka_mock_cluster_bootstraps(self._cluster).decode()
        self._producer: confluent_kafka.Producer | None = None

    def __enter__(self) -> MockKafka:
        return self

    def __exit__(self, *_: object) -> None:
        self._producer = None
        self._library.rd_kafka_mock_cluster_destroy(self._cluster)
        self._library.rd_kafka_destroy(self._handle)

    def producer(self, **config: object) -> confluent_kafka.Producer:
        # The mock returns one batch of messages per fetch, so small batches would limit its consumers.
        return confluent_kafka.Producer({"bootstrap.servers": self.brokers, "log_level": 0, "linger.ms": 50} | config)

    def create(self, topic: str, partitions: int) -> None:
        self._call("topic_create", topic.encode(), partitions, self._count)

    def delete(self, topic: str) -> None:
        self._call("topic_delete", topic.encode())
        self._producer = None  # It would remember the old partitions.

    def append(self, topic: str, partition: int, values: Iterable[bytes | None]) -> None:
        if self._producer is None:
            self._producer = self.producer()
        for value in values:
            self._producer.produce(topic, value, partition=partition)
        if self._producer.flush(TIMEOUT_S):
            raise TimeoutError("the mock broker did not accept the events")

    def expire(self, topic: str, partition: int, before: int) -> None:
        self._call("partition_delete_records", topic.encode(), partition, ctypes.c_int64(before))

    def stop(self, broker: int = 1) -> None:
        self._call("broker_set_down", broker)

    def start(self, broker: int) -> None:
        self._call("broker_set_up", broker)

    def lead(self, topic: str, partition: int, broker: int) -> None:
        self._call("partition_set_leader", topic.encode(), partition, broker)
        self._producer = None  # It would first try the old leader.

    def control(self, broker: int) -> None:
        """Make a broker the controller. Clients cannot ask for a topic's ID without one."""
        self._library.rd_kafka_mock_set_controller_id(self._cluster, broker)

    def fail(self, request: int, *codes: int) -> None:
        """Respond to the next requests that have this API key with these error codes. The code 0 is a success."""
        arguments = ctypes.c_int16(request), ctypes.c_size_t(len(codes)), (ctypes.c_int * len(codes))(*codes)
        self._library.rd_kafka_mock_push_request_errors_array(self._cluster, *arguments)

    def fail_topic(self, topic: str, code: int) -> None:
        self._library.rd_kafka_mock_topic_set_error(self._cluster, topic.encode(), code)

    def _call(self, name: str, *arguments: object) -> None:
        if code := getattr(self._library, f"rd_kafka_mock_{name}")(self._cluster, *arguments):
            raise RuntimeError(f"the mock broker rejected {name}: {confluent_kafka.KafkaError(code)}")
