"""A source that reads a Kafka topic through `confluent-kafka`.

The model stores the offsets, so the consumer assigns its partitions itself, joins no group and commits nothing.
librdkafka retries forever without reporting an error, and an unreachable broker then looks like an idle partition. Only
`partitions` can tell them apart, because it needs a response from the leader of every partition. It uses a separate
admin client, since a consumer's request would wait behind its long-polling fetch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument, NotFound, Unavailable
from paramserver.wire.offsets import Offsets, Partition
from paramserver.worker.transport.retry import check_timeout

REQUIRED = {
    "enable.auto.commit": False,
    "auto.offset.reset": "error",
    # The end of a partition is the only message that reveals the offsets of transaction markers and aborted events.
    "enable.partition.eof": True,
    "isolation.level": "read_committed",
}
DEFAULTS = {"group.id": "paramserver", "fetch.wait.max.ms": 100, "fetch.queue.backoff.ms": 100}


class KafkaSource:
    """A Kafka topic for `Model.stream`. It needs `pip install 'paramserver[kafka]'`.

    An event is the value of a message: bytes, or None for a tombstone. Only committed transactions are read. The topic
    must not be compacted.

    Args:
        brokers: `"host:port,host:port,..."`.
        topic: The topic, which must exist.
        config: More librdkafka properties, such as those for TLS and SASL.
        timeout: Seconds after which an unreachable broker raises `Unavailable`.

    Raises:
        InvalidArgument: `config` sets a property on which exact counts depend.
        FailedPrecondition: `confluent-kafka` is not installed.
    """

    def __init__(
        self, brokers: str, topic: str, *, config: Mapping[str, Any] | None = None, timeout: float = 30.0
    ) -> None:
        try:
            import confluent_kafka
            import confluent_kafka.admin
        except ImportError:
            raise FailedPrecondition("KafkaSource needs confluent-kafka", "pip install 'paramserver[kafka]'") from None
        check_timeout(timeout, "KafkaSource")
        if fixed := sorted(REQUIRED.keys() & (config or {}).keys()):
            raise InvalidArgument(f"config sets {fixed[0]!r}, on which exact counts depend", "remove that property")
        self.name = topic
        self._kafka: Any = confluent_kafka
        self._brokers, self._timeout_s = brokers, timeout
        self._config = {"bootstrap.servers": brokers, "allow.auto.create.topics": False, **(config or {})}
        self._admin: Any = None
        self._consumer: Any = None
        self._next: Offsets | None = None
        """The offsets at which the consumer continues, or None if it must be assigned again."""

    def partitions(self) -> dict[int | str, range]:
        """Return each partition's range from its low watermark to its last stable offset.

        Raises:
            NotFound: The topic does not exist.
            Unavailable: No broker responded, or the leader of a partition did not.
        """
        kafka = self._kafka
        if (admin := self._admin) is None:
            shared = {key: value for key, value in self._config.items() if key not in DEFAULTS}
            admin = self._admin = self._created(kafka.admin.AdminClient, shared)
        try:
            numbers = self._numbers(admin)
            firsts = self._list_offsets(admin, numbers, kafka.admin.OffsetSpec.earliest())
            ends = self._list_offsets(admin, numbers, kafka.admin.OffsetSpec.latest())
        except kafka.KafkaException as error:
            raise self._unavailable(error.args[0]) from error
        return {number: range(firsts[number], ends[number]) for number in numbers}

    def read(self, starts: Offsets, count: int, stops: Offsets) -> dict[int | str, tuple[list[bytes | None], int]]:
        """Return up to `count` values that the consumer has fetched. Raises Gone if an offset is out of range."""
        assigned, self._next = self._next == starts, None  # After an error, the consumer's offsets are unknown.
        try:
            if not assigned:
                self._assign(starts)
            messages = self._consumer.consume(count, 0)
        except self._kafka.KafkaException as error:
            raise self._unavailable(error.args[0]) from error
        values: dict[Partition, list[bytes | None]] = {partition: [] for partition in starts}
        reached = dict(starts)
        for message in messages:
            partition, offset = message.partition(), message.offset()
            if message.error() is not None:
                self._check_is_end(message)
                reached[partition] = max(reached[partition], offset)
                continue
            reached[partition] = offset + 1
            if partition not in stops or offset < stops[partition]:
                values[partition].append(message.value())
        self._next = reached
        return {one: (values[one], min(offset, stops.get(one, offset))) for one, offset in reached.items()}

    def close(self) -> None:
        """Close the connections to the brokers. Raises nothing."""
        consumer, self._consumer, self._admin, self._next = self._consumer, None, None, None
        if consumer is not None:
            consumer.close()

    def _created(self, kind: Any, config: Mapping[str, Any]) -> Any:
        try:
            return kind(dict(config))
        except self._kafka.KafkaException as error:
            raise InvalidArgument(f"config: {error.args[0].str()}", "see librdkafka's CONFIGURATION.md") from None

    def _numbers(self, client: Any) -> list[int]:
        topic = client.list_topics(self.name, timeout=self._timeout_s).topics[self.name]
        if topic.error is None:
            return sorted(topic.partitions)
        if topic.error.code() == self._kafka.KafkaError.UNKNOWN_TOPIC_OR_PART:
            raise NotFound(f"the Kafka brokers {self._brokers} have no topic {self.name!r}", "create it first")
        raise self._unavailable(topic.error)

    def _list_offsets(self, admin: Any, numbers: list[int], which: Any) -> dict[int, int]:
        asked = {self._kafka.TopicPartition(self.name, number): which for number in numbers}
        committed = self._kafka.IsolationLevel.READ_COMMITTED
        futures = admin.list_offsets(asked, isolation_level=committed, request_timeout=self._timeout_s)
        return {one.partition: future.result().offset for one, future in futures.items()}

    def _assign(self, starts: Offsets) -> None:
        if self._consumer is None:
            self._consumer = self._created(self._kafka.Consumer, DEFAULTS | self._config | REQUIRED)
        self._numbers(self._consumer)  # Otherwise the consumer would learn of a new partition only minutes later.
        self._consumer.assign([self._kafka.TopicPartition(self.name, *start) for start in starts.items()])

    def _check_is_end(self, message: Any) -> None:
        error, codes = message.error(), self._kafka.KafkaError
        if error.code() in (codes._AUTO_OFFSET_RESET, codes.OFFSET_OUT_OF_RANGE, codes._LOG_TRUNCATION):
            cause = f"partition {message.partition()} of topic {self.name!r} lost events: {error.str()}"
            raise Gone(cause, "check the topic's retention, and whether it was recreated")
        if error.code() != codes._PARTITION_EOF:
            raise self._unavailable(error)

    def _unavailable(self, error: Any) -> Unavailable:
        cause = f"topic {self.name!r} cannot be read from the Kafka brokers {self._brokers}: {error.str()}"
        return Unavailable(cause, "check the brokers, and start the worker again; it resumes where it stopped")
