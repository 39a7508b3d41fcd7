"""`Model.stream` on a real server: the asyncio client, Kafka, `model show` and the metrics."""

import asyncio
import gzip
import json
import runpy
import signal
import sys
import urllib.request
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

import paramserver
from benchmarks.common.mock_kafka import MockKafka
from paramserver import aio
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import environment_of
from tests.process.small import SMALL
from tests.process.timeouts import CALM
from tests.simulation.counted_events import MemorySource, counter, miscounted, push
from tests.simulation.counted_files import append, lines


@pytest.fixture(scope="module")
def cluster():
    flags = (*SMALL.flags, *CALM, "--groups", "3")
    with Cluster(1, options=ServerOptions(flags=flags, metrics=True)) as running:
        yield running


def test_the_asyncio_client_counts_a_kafka_topic_across_a_break_and_a_cancellation(cluster):
    async def train(source):
        async with aio.connect(cluster.endpoints, timeout=100) as client:
            model = await counter(client, name="awaited")
            async for batch in model.stream(source, batch_size=8, max_wait=100):
                await push(model, list(map(int, batch)))
                break
            await push(model, [])  # The loop has ended, so this is an ordinary push.
            async for batch in model.stream(source, batch_size=8, follow=False):
                await push(model, list(map(int, batch)))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(batches := model.stream(source)), 0.2)
            await model.wait()  # The loop may have begun an empty step.
            await push(model, [])
            assert [batch async for batch in batches] == []

    with MockKafka() as kafka:
        kafka.create("clicks", 2)
        kafka.append("clicks", 1, (b"%d" % event for event in range(30)))
        asyncio.run(train(paramserver.KafkaSource(kafka.brokers, "clicks", config={"log_level": 0})))
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        assert miscounted(client, MemorySource(30), "awaited") == []


def test_a_job_passes_through_the_loss_of_each_of_three_brokers(cluster):
    """One loop runs throughout. While a partition has no leader, the events of the two others still arrive."""
    numbers = count()
    with MockKafka(3) as kafka, paramserver.connect(cluster.endpoints, timeout=100) as client:
        kafka.create("clicks", 3)
        for partition in range(3):
            kafka.lead("clicks", partition, partition + 1)
        model = counter(client, name="failovers")
        source = paramserver.KafkaSource(kafka.brokers, "clicks", config={"log_level": 0}, timeout=60)
        batches = model.stream(source)

        def append_and_train(partitions):
            for partition in partitions:
                kafka.append("clicks", partition, [b"%d" % next(numbers)])
            missing = len(partitions)
            while missing:
                push(model, list(map(int, batch := next(batches)))).result()
                missing -= len(batch)

        append_and_train([0, 1, 2])
        for partition, broker in enumerate((1, 2, 3)):
            kafka.control(successor := broker % 3 + 1)
            kafka.stop(broker)
            while not source._tracking.failing:  # The election lasts until the source has noticed the failure.
                append_and_train([one for one in range(3) if one != partition])
            append_and_train([one for one in range(3) if one != partition])
            kafka.lead("clicks", partition, successor)
            append_and_train([partition])
            kafka.start(broker)
            kafka.lead("clicks", partition, broker)
        batches.close()
        assert miscounted(client, MemorySource(next(numbers)), "failovers") == []


COUNT_LINES = """
import os, sys
import numpy as np
import paramserver

servers, directory, rank, fatal = *sys.argv[1:3], *map(int, sys.argv[3:])
with paramserver.connect(servers, timeout=100, session_file=f"{directory}/.session{rank}") as client:
    options = {"initial": {"w": np.zeros(200)}, "optimizer": paramserver.sgd(1.0), "mode": paramserver.asp()}
    model = client.model("upgraded", rank=rank, ranks=2, **options)
    for number, batch in enumerate(model.stream(paramserver.FileSource(directory), batch_size=8, follow=False)):
        events = np.array([int(line) for line in batch if len(line) == 5 and line.isdigit()], int)
        model.push({"w": -np.bincount(events, minlength=200).astype(np.float32)}).result()
        if number == fatal:
            os.kill(os.getpid(), 9)
"""


@pytest.mark.timeout(300)
def test_files_that_workers_of_the_previous_release_have_read_count_once(cluster, tmp_path):
    """The old workers die with a backlog, also in a compressed file that they took for lines. Files then rotate."""

    def run(release, fatal=-1):
        command = [sys.executable, "-c", COUNT_LINES, cluster.endpoints, str(tmp_path)]
        variables = environment_of(release) if release else {}
        workers = [cluster.start_child(f"rank {one}", [*command, str(one), str(fatal)], variables) for one in (0, 1)]
        for worker in workers:
            assert worker.wait(100) == (0 if fatal < 0 else -signal.SIGKILL), worker.output()

    for first, name in ((0, "0.log"), (40, "1.log"), (80, "app.log")):
        append(tmp_path / name, lines(first, first + 40))
    append(tmp_path / "old.log.gz", gzip.compress(b"noise\n" * 100, compresslevel=0, mtime=0))
    run("47fa3cdd", fatal=2)
    run(None)
    append(tmp_path / "app.log", lines(120, 140))
    (tmp_path / "app.log").rename(tmp_path / "app.log.1")
    append(tmp_path / "app.log", lines(140, 170))
    (tmp_path / "0.log").write_bytes(lines(170, 200))
    run(None)
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        assert client.model("upgraded").pull()["w"].tolist() == [1] * 200


def test_the_example_stops_at_a_stream_of_malformed_events(cluster, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
    (tmp_path / "0.jsonl").write_text("site,ad,hour,clicked\n" * 5000)
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "online_learning" / "clicks.py"))
    with pytest.raises(json.JSONDecodeError):
        example["train"](SimpleNamespace(stream=tmp_path, l1=1.0, follow=False))
    assert caplog.text.count("skips the batch") == example["SKIPS_MAX"]


@pytest.mark.parametrize("mode", ["asp", "bsp"])
@pytest.mark.rotating(1)
def test_model_show_and_the_metrics_have_offsets_lag_and_skipped_batches(cluster, mode):
    """The offsets are those of one rank, which a change has replaced with two."""
    options = {"name": mode, "mode": getattr(paramserver, mode)()}
    with paramserver.connect(cluster.endpoints, timeout=100) as client:
        with counter(client, **options) as model:
            batches = model.stream(MemorySource(4, 20), batch_size=8)
            next(batches).skip()
            push(model, next(batches)).result()
        counter(client, 0, 2, **options)
    partitions = [{"partition": 0, "offset": 4, "lag": 0}, {"partition": 1, "offset": 12, "lag": 8}]
    shown = json.loads(cluster.command("model", "show", mode, "--json", timeout_s=100).stdout)["stream"]
    assert shown == {"source": "events", "skipped_batches": 1, "partitions": partitions}
    text = " ".join(cluster.command("model", "show", mode, timeout_s=100).stdout.split())
    assert "stream events, skipped batches: 1 partition offset lag 0 4 0 1 12 8" in text
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{cluster.metrics_addresses[1]}/metrics") as page:
        metrics = page.read().decode()
    assert f'paramserver_stream_offset{{model="{mode}",partition="1"}} 12.0' in metrics
    assert f'paramserver_stream_lag{{model="{mode}",partition="1"}} 8.0' in metrics
    assert f'paramserver_stream_skipped_batches_total{{model="{mode}"}} 1.0' in metrics
    assert f'paramserver_model_free_ranks{{model="{mode}"}}' in metrics
    assert f'paramserver_stream_following{{model="{mode}"}} 1.0' in metrics
