"""The two sources of `Model.stream`, read through its `BatchReader`. Kafka is librdkafka's mock broker.

The files are read by name here, as under a source that wraps them. `test_api_stream_files.py` covers their identities.
"""

import asyncio
from contextlib import closing
from functools import partial

import pytest
from confluent_kafka import KafkaError

from benchmarks.common.mock_kafka import MockKafka
from paramserver import FileSource, KafkaSource, errors
from paramserver.wire.offsets import Progress
from paramserver.worker.api.streams import reader as reading
from paramserver.worker.api.streams.kafka_reader import KafkaReader
from paramserver.worker.api.streams.reader import BatchReader

FETCH, LIST_OFFSETS, FIND_COORDINATOR = 1, 2, 10


def values(first, end):
    return [b"%d" % number for number in range(first, end)]


def with_reader(source, work, offsets=None, *, size=100, skip_expired=False):
    async def run():
        kind = partial(KafkaReader, needs_all=False) if isinstance(source, KafkaSource) else BatchReader
        with closing(kind(source, lambda _: True, size=size, skip_expired=skip_expired)) as reader:
            await reader.start(offsets if isinstance(offsets, Progress) else Progress(offsets=offsets or {}))
            return await work(reader)

    return asyncio.run(run())


async def drain(reader):
    """Return all events, and the offsets after them."""
    events = []
    while True:
        chunk = await reader.next(0.05, follow=False)
        events += chunk.events
        if not await reader.has_unread():
            return events, chunk.progress.offsets


def test_files_are_read_by_complete_lines_and_equally(tmp_path, caplog):
    (tmp_path / "0.jsonl").write_bytes(b"a\nb\nc\n" + b"unfinished" * 1000)
    (tmp_path / "1.jsonl").touch()
    (tmp_path / "late.log").write_bytes(b"x\ny\nz\n")
    (tmp_path / ".hidden").write_bytes(b"no\n")
    source = FileSource(tmp_path)
    assert source.partitions() == {0: range(6), 1: range(0), "late.log": range(6)}
    first = with_reader(source, lambda reader: reader.next(100, follow=True), size=4)
    assert (first.events, first.progress.starts) == ([b"a", b"b", b"x", b"y"], {0: 0, "late.log": 0})
    assert with_reader(source, lambda reader: reader.repeat(first.progress), size=1).events == first.events
    assert with_reader(source, drain, first.progress.offsets) == ([b"c", b"z"], {0: 6, 1: 0, "late.log": 6})
    assert "0.jsonl has no newline yet" in caplog.text


def test_files_from_windows_give_the_same_events(tmp_path):
    (tmp_path / "0.csv").write_bytes(b"\xef\xbb\xbfa,b\r\nc,d\r\n")
    assert with_reader(FileSource(tmp_path), drain, {}) == ([b"a,b", b"c,d"], {0: 13})


@pytest.mark.parametrize(("original", "copy"), [("0.jsonl", "0.jsonl.bak"), ("a.log", "a.log.1"), ("a.log", "a.log~")])
def test_a_copy_of_a_file_is_left_out(tmp_path, original, copy, caplog):
    for name in (original, copy):
        (tmp_path / name).write_bytes(b"a\n")
    assert with_reader(FileSource(tmp_path), drain)[0] == [b"a"]
    assert f"{copy}, which is a copy of {original}" in caplog.text


def test_files_that_are_missing_replaced_or_ambiguous_are_errors(tmp_path):
    with pytest.raises(errors.Unavailable, match="No such file or directory"):
        FileSource(tmp_path / "missing").partitions()
    (tmp_path / "0.jsonl").write_bytes(b"another file\n")
    with pytest.raises(errors.Gone, match="starts at offset 4, so the file was truncated or replaced"):
        with_reader(FileSource(tmp_path), drain, {0: 4}, skip_expired=True)
    (tmp_path / "0.crc").touch()
    with pytest.raises(errors.InvalidArgument, match="are both partition 0"):
        FileSource(tmp_path).partitions()
    assert list(FileSource(tmp_path, "*.jsonl").partitions()) == [0]


@pytest.fixture
def kafka():
    with MockKafka() as mock:
        mock.create("clicks", 3)
        yield mock


def clicks(kafka, **options):
    return KafkaSource(kafka.brokers, "clicks", config={"log_level": 0}, **options)


def test_kafka_fills_batches_despite_an_idle_partition_and_repeats_them_exactly(kafka):
    kafka.append("clicks", 0, values(0, 70))
    kafka.append("clicks", 2, values(70, 140))

    async def repeat_and_drain(reader):
        return (await reader.repeat(first.progress)).events, (await drain(reader))[0]

    first = with_reader(clicks(kafka), lambda reader: reader.next(100, follow=True))
    repeated, rest = with_reader(clicks(kafka), repeat_and_drain, first.progress.offsets, size=7)
    assert (len(first.events), repeated, sorted(repeated + rest, key=int)) == (100, first.events, values(0, 140))


def test_kafka_passes_the_markers_of_transactions(kafka):
    """Each marker takes an offset, so the partition ends after the offset of its last event."""
    producer = kafka.producer(**{"transactional.id": "test"})
    producer.init_transactions(60)
    for value in values(0, 2):
        producer.begin_transaction()
        producer.produce("clicks", value, partition=0)
        producer.commit_transaction(60)
    assert with_reader(clicks(kafka), drain) == (values(0, 2), {0: 4, 1: 0, 2: 0})


def test_kafka_reports_expired_events(kafka, caplog):
    kafka.append("clicks", 0, values(0, 5))
    kafka.append("clicks", 0, values(5, 10))

    async def expire_and_drain(reader):
        kafka.expire("clicks", 0, 5)  # The reader has already listed the partitions, so the consumer must notice.
        return await drain(reader)

    with pytest.raises(errors.Gone, match="partition 0 of 'clicks' from offset 2 to 5 expired"):
        with_reader(clicks(kafka), expire_and_drain, {0: 2})
    assert with_reader(clicks(kafka), drain, {0: 2}, skip_expired=True)[0] == values(5, 10)
    assert with_reader(clicks(kafka), drain)[0] == values(5, 10)
    assert "starts at offset 5; earlier events have expired" in caplog.text


def test_kafka_finds_new_partitions(kafka):
    """The mock cannot add partitions, so the test recreates the empty topic with more of them."""

    async def grow_and_drain(reader):
        await reader.next(0.01, follow=True)
        kafka.delete("clicks")
        kafka.create("clicks", 5)
        kafka.append("clicks", 4, values(0, 3))
        return await drain(reader)

    assert with_reader(clicks(kafka), grow_and_drain) == (values(0, 3), {0: 0, 1: 0, 2: 0, 3: 0, 4: 3})


def test_kafka_takes_an_unreachable_broker_for_an_error_and_not_for_the_end(kafka, monkeypatch):
    monkeypatch.setattr(reading, "LIST_S", 0)

    async def stop_and_follow(reader):
        await reader.next(0.01, follow=True)
        kafka.stop()
        source._timeout_s = source._listing._timeout_s = 0.6
        while True:
            await reader.next(0.05, follow=True)

    source = clicks(kafka)
    for work in (stop_and_follow, drain):
        with pytest.raises(errors.Unavailable, match=f"cannot be read from the Kafka brokers {kafka.brokers}"):
            with_reader(source, work)


def test_kafka_rejects_properties_that_would_lose_events(kafka):
    with pytest.raises(errors.InvalidArgument, match=r"auto\.offset\.reset"):
        KafkaSource(kafka.brokers, "clicks", config={"auto.offset.reset": "latest"})
    with pytest.raises(errors.InvalidArgument, match="No such configuration property"):
        KafkaSource(kafka.brokers, "clicks", config={"misspelled": 1}).partitions()


def test_kafka_does_not_create_a_misspelled_topic(kafka):
    with pytest.raises(errors.NotFound, match="no topic 'cliks'"):
        KafkaSource(kafka.brokers, "cliks").partitions()


async def progress_at_end(reader):
    while True:
        chunk = await reader.next(0.05, follow=False)
        if not await reader.has_unread():
            return chunk.progress


@pytest.mark.parametrize(("has_id", "cause"), [(True, "has the ID"), (False, "another message at offset 4")])
def test_kafka_does_not_apply_offsets_to_a_recreated_topic(kafka, has_id, cause):
    """Without an ID, this is also what a log looks like that has grown again after an unclean election."""
    if has_id:
        kafka.control(1)
    kafka.append("clicks", 0, values(0, 5))
    stored = with_reader(clicks(kafka), progress_at_end)
    kafka.append("clicks", 0, values(5, 7))
    assert with_reader(clicks(kafka), drain, stored)[0] == values(5, 7)
    kafka.delete("clicks")
    kafka.create("clicks", 3)
    kafka.append("clicks", 0, values(100, 120))
    with pytest.raises(errors.Gone, match=f"{cause}.*reset_offsets"):
        with_reader(clicks(kafka), drain, stored)


def test_kafka_continues_although_the_marked_message_has_just_expired(kafka):
    kafka.append("clicks", 0, values(0, 5))
    stored = with_reader(clicks(kafka), progress_at_end)
    kafka.append("clicks", 0, values(5, 10))

    async def expire_and_drain(reader):
        kafka.expire("clicks", 0, 5)
        return await drain(reader)

    assert with_reader(clicks(kafka), expire_and_drain, stored)[0] == values(5, 10)


def test_kafka_leaves_out_tombstones_also_when_it_repeats_a_batch_of_the_previous_release(kafka):
    kafka.append("clicks", 0, [b"0", None, b"", None])
    assert with_reader(clicks(kafka), drain) == ([b"0", b""], {0: 4, 1: 0, 2: 0})
    pending = Progress(source="clicks", starts={0: 0}, offsets={0: 4}, events=4)
    assert with_reader(clicks(kafka), lambda reader: reader.repeat(pending), pending).events == [b"0", b""]


@pytest.mark.parametrize(
    ("request_key", "codes"),
    [
        (LIST_OFFSETS, [0, KafkaError._TRANSPORT] * 2),
        (LIST_OFFSETS, [KafkaError.NOT_LEADER_FOR_PARTITION] * 3),
        (FETCH, [KafkaError._TRANSPORT, KafkaError.UNKNOWN, KafkaError.INVALID_MSG]),
        (FIND_COORDINATOR, [KafkaError.GROUP_AUTHORIZATION_FAILED] * 100),
    ],
    ids=["lost offsets", "an election", "failed fetches", "no right to the group"],
)
def test_kafka_reads_everything_despite_errors_that_pass(kafka, request_key, codes):
    kafka.append("clicks", 0, values(0, 10))
    kafka.fail(request_key, *codes)
    assert with_reader(clicks(kafka), drain, {0: 2})[0] == values(2, 10)


@pytest.mark.parametrize("denied", ["metadata", "fetch"])
def test_kafka_reports_a_denied_permission(kafka, denied):
    kafka.append("clicks", 0, values(0, 10))
    if denied == "metadata":
        kafka.fail_topic("clicks", KafkaError.TOPIC_AUTHORIZATION_FAILED)
    else:
        kafka.fail(FETCH, *[KafkaError.TOPIC_AUTHORIZATION_FAILED] * 100)
    with pytest.raises(errors.FailedPrecondition, match="denied the permission to read topic 'clicks'"):
        with_reader(clicks(kafka), drain)


def test_kafka_asks_for_an_oauth_token(kafka):
    """The mock has no SASL, so the login then fails."""
    calls = []

    def token(_):
        calls.append(1)
        return "invented", 2.0**32

    config = {"log_level": 0, "security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER", "oauth_cb": token}
    with closing(KafkaSource(kafka.brokers, "clicks", config=config, timeout=1)) as source:
        with pytest.raises((errors.FailedPrecondition, errors.Unavailable), match="Kafka brokers"):
            source.partitions()
    assert calls
