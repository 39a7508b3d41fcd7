"""A source that reads a Kafka topic through `confluent-kafka`.

The model stores the offsets, so the consumer assigns its partitions itself, joins no group and commits nothing.
librdkafka retries forever without reporting an error, and an unreachable broker then looks like an idle partition. Only
`partitions` can tell them apart, because it needs a response from the leader of every partition. It uses a separate
admin client, since a consumer's request would wait behind its long-polling fetch.

Two checks keep an offset from applying to other data. Each listing compares the topic's ID, if the brokers have one.
Each assignment fetches the last message that was read, and compares its mark. That also reveals a log that was
truncated and has grown again, as after an unclean leader election.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument, NotFound, ParameterServerError, Unavailable
from paramserver.wire.offsets import Mark, Offsets, Partition
from paramserver.worker.api.streams.directory import digest
from paramserver.worker.api.streams.patience import RETRY_S, Patience
from paramserver.worker.api.streams.stored import RESET
from paramserver.worker.transport.retry import check_timeout

REQUIRED = {
    "enable.auto.commit": False,
    "auto.offset.reset": "error",
    # The end of a partition is the only message that reveals the offsets of transaction markers and aborted events.
    "enable.partition.eof": True,
    "isolation.level": "read_committed",
}
DEFAULTS = {"group.id": "paramserver", "fetch.wait.max.ms": 100, "fetch.queue.backoff.ms": 100}
ATTEMPTS = 6
"""A request may take this fraction of the timeout, so that one lost response leaves time for more attempts."""
NO_TOPIC_ID = "A" * 22
"""What brokers before Kafka 2.8 report."""


@dataclass(slots=True)
class Tracking:
    """What the loop of one rank knows about the topic. `KafkaReader` fills it, and the source adds what it sees."""

    needs: Callable[[Partition], bool]
    topic_id: str = ""
    marks: dict[Partition, Mark] = field(default_factory=dict)
    """The mark of the last message that was read from each partition."""
    failing: bool = False


class KafkaSource:
    """A Kafka topic for `Model.stream`. It needs `pip install 'paramserver[kafka]'`.

    An event is the value of a message, as bytes. Tombstones, which have no value, are left out. Only committed
    transactions are read. The topic must not be compacted. The user needs only the permission to read the topic.

    Args:
        brokers: `"host:port,host:port,..."`.
        topic: The topic, which must exist.
        config: More librdkafka properties, such as those for TLS and SASL.
        timeout: Seconds for which a partition may fail, as during a failover, before `Unavailable` is raised.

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
        self._track(None)

    def _track(self, tracking: Tracking | None) -> None:
        """Begin a loop. Without tracking, as under a source of the user's that wraps this one, lists are complete."""
        self._is_tracked, self._tracking = tracking is not None, tracking or Tracking(lambda _: True)
        self._ranges: dict[Partition, range] = {}
        self._rejected_login: Any = None
        self._listing, self._fetching = Patience(self._timeout_s), Patience(self._timeout_s)
        self._next: dict[Partition, int] | None = None
        """The offsets at which the consumer continues, or None if it must be assigned again."""

    def partitions(self) -> dict[int | str, range]:
        """Return each partition's range from its low watermark to its last stable offset.

        Raises:
            NotFound: The topic does not exist.
            Gone: The topic was recreated.
            FailedPrecondition: The brokers rejected the login, or denied the permission to read the topic.
            Unavailable: No broker responded for `timeout` seconds, or the leader of a partition did not.
        """
        if (admin := self._admin) is None:
            shared = {key: value for key, value in self._config.items() if key not in DEFAULTS}
            admin = self._admin = self._created(self._kafka.admin.AdminClient, shared | {"error_cb": self._on_error})
        tracking, patience = self._tracking, self._listing
        while True:
            try:
                ranges, errors = self._list(admin, tracking)
                has_list = self._is_tracked or not errors
            except self._kafka.KafkaException as error:
                ranges, errors, has_list = {}, {"topic": error.args[0]}, False
            admin.poll(0)  # This runs the callbacks. A rejected login reaches only `error_cb`.
            if not errors:
                self._rejected_login = None
            failures = {one: self._classified(error, one) for one, error in errors.items()}
            patience.only_failed(failures)
            if has_list or admin is not self._admin:
                break
            time.sleep(RETRY_S)
        tracking.failing = bool(errors)
        self._ranges = {one: kept for one, kept in self._ranges.items() if one in errors} | ranges
        return self._ranges

    def read(self, starts: Offsets, count: int, stops: Offsets) -> dict[int | str, tuple[list[bytes], int]]:
        """Return up to `count` values that the consumer has fetched.

        Raises:
            Gone: An offset is out of range, or a partition now has other messages.
            FailedPrecondition: The brokers denied the permission to read the topic.
            Unavailable: A partition could not be fetched for `timeout` seconds.
        """
        assigned, self._next = self._next == starts, None  # After an error, the consumer's offsets are unknown.
        try:
            if not assigned:
                self._assign(starts)
            messages = self._consumer.consume(count, 0)
        except self._kafka.KafkaException as error:
            self._fetching.failed("topic", self._classified(error.args[0]))
            time.sleep(RETRY_S)
            return {}
        by_partition = defaultdict(list)
        for message in messages:
            if message.partition() in starts and message.topic() == self.name:
                by_partition[message.partition()].append(message)
            elif message.error() is not None:
                self._classified(message.error())  # librdkafka also reports a denial of the group, which is not used.
        self._check_progress(starts, has_messages=bool(by_partition))
        fetched = {one: self._take(own, starts[one], stops.get(one)) for one, own in by_partition.items()}
        self._tracking.marks.update({one: own.mark for one, own in fetched.items() if own.mark is not None})
        if all(self._rewind(one, own.reached) for one, own in fetched.items() if own.failed):
            self._next = {**starts, **{one: own.reached for one, own in fetched.items()}}
        return {one: (own.values, min(own.reached, stops.get(one, own.reached))) for one, own in fetched.items()}

    def close(self) -> None:
        """Close the connections to the brokers. Raises nothing."""
        consumer, self._consumer, self._admin = self._consumer, None, None
        self._track(None)
        if consumer is not None:
            consumer.close()

    def _created(self, kind: Any, config: Mapping[str, Any]) -> Any:
        try:
            return kind(dict(config))
        except self._kafka.KafkaException as error:
            raise InvalidArgument(f"config: {error.args[0].str()}", "see librdkafka's CONFIGURATION.md") from None

    # --- listing

    def _list(self, admin: Any, tracking: Tracking) -> tuple[dict[Partition, range], dict[Partition, Any]]:
        """Return the ranges of the needed partitions that respond, and the errors of the others."""
        cluster = self._metadata(admin)
        self._check_topic_id(admin, cluster, tracking)
        # One request per leader keeps a dead broker from failing the other brokers' partitions.
        by_leader = defaultdict(list)
        for number, partition in sorted(cluster.topics[self.name].partitions.items()):
            if tracking.needs(number):
                by_leader[partition.leader].append(number)
        errors, firsts, ends = dict[Partition, Any](), dict[int, Any](), dict[int, Any]()
        for leader, numbers in by_leader.items():
            if leader in cluster.brokers:
                firsts |= self._ask_offsets(admin, numbers, self._kafka.admin.OffsetSpec.earliest())
                ends |= self._ask_offsets(admin, numbers, self._kafka.admin.OffsetSpec.latest())
            else:
                errors |= dict.fromkeys(numbers, self._kafka.KafkaError(self._kafka.KafkaError.LEADER_NOT_AVAILABLE))
        ranges: dict[Partition, range] = {}
        for number in firsts:
            try:
                ranges[number] = range(self._offset_in(firsts[number]), self._offset_in(ends[number]))
            except self._kafka.KafkaException as error:
                errors[number] = error.args[0]
        return ranges, errors

    def _metadata(self, client: Any) -> Any:
        cluster = client.list_topics(self.name, timeout=self._timeout_s / ATTEMPTS)
        if (error := cluster.topics[self.name].error) is None:
            return cluster
        # A broker that has just started may not know a topic that exists.
        if error.code() == self._kafka.KafkaError.UNKNOWN_TOPIC_OR_PART and not self._ranges:
            raise NotFound(f"the Kafka brokers {self._brokers} have no topic {self.name!r}", "create it first")
        raise self._kafka.KafkaException(error)

    def _check_topic_id(self, admin: Any, cluster: Any, tracking: Tracking) -> None:
        if cluster.controller_id not in cluster.brokers:
            return  # librdkafka would wait for a controller, which reading does not need.
        topics = self._kafka.TopicCollection([self.name])
        described = admin.describe_topics(topics, request_timeout=self._timeout_s / ATTEMPTS)[self.name].result()
        if (found := str(described.topic_id)) == NO_TOPIC_ID:
            return
        if tracking.topic_id not in ("", found):
            cause = f"topic {self.name!r} has the ID {found}, but the model has the offsets of {tracking.topic_id}"
            raise Gone(f"{cause}, so it was recreated or is in another cluster", f"to read this topic, {RESET}")
        tracking.topic_id = found

    def _ask_offsets(self, admin: Any, numbers: list[int], which: Any) -> dict[int, Any]:
        asked = {self._kafka.TopicPartition(self.name, number): which for number in numbers}
        committed = self._kafka.IsolationLevel.READ_COMMITTED
        futures = admin.list_offsets(asked, isolation_level=committed, request_timeout=self._timeout_s / ATTEMPTS)
        return {one.partition: future for one, future in futures.items()}

    def _offset_in(self, future: Any) -> int:
        if (offset := future.result().offset) < 0:  # librdkafka reports a lost request as an invalid offset.
            lost = self._kafka.KafkaError(self._kafka.KafkaError._TRANSPORT, "its leader did not respond")
            raise self._kafka.KafkaException(lost)
        return offset

    # --- fetching

    def _assign(self, starts: Offsets) -> None:
        if self._consumer is None:
            self._consumer = self._created(self._kafka.Consumer, DEFAULTS | self._config | REQUIRED)
        self._metadata(self._consumer)  # Otherwise the consumer would learn of a new partition only minutes later.
        self._consumer.assign([self._fetch_from(one, start) for one, start in starts.items()])

    def _fetch_from(self, partition: Partition, start: int) -> Any:
        """Begin at the marked message, unless it has expired."""
        mark, kept = self._tracking.marks.get(partition), self._ranges.get(partition, range(0))
        offset = mark[0] if mark is not None and kept.start <= mark[0] < start else start
        return self._kafka.TopicPartition(self.name, partition, offset)

    def _rewind(self, partition: Partition, start: int) -> bool:
        """Fetch one partition again, because librdkafka passes messages that it cannot decode. Return the success."""
        try:
            self._consumer.seek(self._fetch_from(partition, start))
        except self._kafka.KafkaException:
            return False
        return True

    def _take(self, messages: list[Any], start: int, stop: int | None) -> _Fetched:
        """Return the values in the messages of one partition, up to its first error."""
        partition, fetched, last = messages[0].partition(), _Fetched(start), None
        mark = self._tracking.marks.get(partition, (-1, ""))
        for message in messages:
            offset = message.offset()
            if (error := message.error()) is not None and error.code() != self._kafka.KafkaError._PARTITION_EOF:
                self._check_fetch_error(partition, error, mark[0], start)
                fetched.failed = True
                break
            if error is None and offset == mark[0] and _mark_of(message) != mark:
                cause = f"partition {partition} of topic {self.name!r} has another message at offset {offset}"
                raise Gone(f"{cause}, so it was recreated, truncated or is in another cluster", f"to read it, {RESET}")
            if error is None and offset >= fetched.reached and (stop is None or offset < stop):
                last = message
                if (value := message.value()) is not None:
                    fetched.values.append(value)
            fetched.reached = max(fetched.reached, offset if error is not None else offset + 1)
        is_at_end = not fetched.failed and messages[-1].error() is not None
        if fetched.reached > start or is_at_end:
            self._fetching.passed(partition)
        if last is not None and last.offset() > mark[0]:
            fetched.mark = _mark_of(last)
        return fetched

    def _check_fetch_error(self, partition: Partition, error: Any, marked: int, start: int) -> None:
        codes = self._kafka.KafkaError
        if error.code() in (codes._AUTO_OFFSET_RESET, codes.OFFSET_OUT_OF_RANGE, codes._LOG_TRUNCATION):
            if error.code() != codes._LOG_TRUNCATION and self._has_just_expired(partition, marked, start):
                return
            cause = f"partition {partition} of topic {self.name!r} lost events: {error.str()}"
            raise Gone(cause, "check the topic's retention, and whether it was recreated")
        self._fetching.failed(partition, self._classified(error, partition))

    def _has_just_expired(self, partition: Partition, marked: int, start: int) -> bool:
        """Return whether only the marked message is gone, and the consumer may have begun at it."""
        if not self._ranges.get(partition, range(0)).start <= marked < start:
            return False
        return marked < self.partitions().get(partition, range(0)).start <= start

    def _check_progress(self, starts: Offsets, *, has_messages: bool) -> None:
        """Raise Unavailable if the brokers list unread messages, but have not delivered anything for the timeout."""
        behind = [one for one, start in starts.items() if start < self._ranges.get(one, range(0)).stop]
        if has_messages or not behind:
            self._fetching.passed("topic")
        else:
            self._fetching.failed("topic", self._unavailable("its fetches return nothing", behind[0]))

    # --- errors

    def _on_error(self, error: Any) -> None:
        if error.code() == self._kafka.KafkaError._AUTHENTICATION:
            self._rejected_login = error
        if (callback := self._config.get("error_cb")) is not None:
            callback(error)

    def _classified(self, error: Any, partition: Partition = "topic") -> ParameterServerError:
        """Raise an error that no retry can resolve. Return any other one, which its caller raises after the timeout."""
        if (login := self._rejected_login) is not None:
            cause = f"the Kafka brokers {self._brokers} rejected the login: {login.str()}"
            rejected = FailedPrecondition(cause, "check the credentials in config=")
            if not self._ranges:
                raise rejected
            return rejected  # A login that has worked before may only be waiting for a new token.
        codes = self._kafka.KafkaError
        if error.code() in (codes.TOPIC_AUTHORIZATION_FAILED, codes.CLUSTER_AUTHORIZATION_FAILED):
            cause = f"the Kafka brokers {self._brokers} denied the permission to read topic {self.name!r}"
            raise FailedPrecondition(f"{cause}: {error.str()}", "grant this user the operation Read on the topic")
        if error.fatal():
            raise self._unavailable(error.str(), partition)
        return self._unavailable(error.str(), partition)

    def _unavailable(self, reason: str, partition: Partition) -> Unavailable:
        what = f"partition {partition} of topic" if isinstance(partition, int) else "topic"
        cause = f"{what} {self.name!r} cannot be read from the Kafka brokers {self._brokers}: {reason}"
        return Unavailable(cause, "check the brokers, and start the worker again; it resumes where it stopped")


@dataclass(slots=True)
class _Fetched:
    """What one read has taken from one partition."""

    reached: int
    values: list[bytes] = field(default_factory=list)
    mark: Mark | None = None
    failed: bool = False


def _mark_of(message: Any) -> Mark:
    return message.offset(), digest(repr((message.timestamp()[1], message.key(), message.value())).encode())
