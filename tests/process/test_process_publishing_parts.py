"""Versions published in parts become visible atomically (P1 whole-versions). Also covers asyncio publishing."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import aio
from paramserver.cli import entry
from paramserver.errors import DeadlineExceeded, FailedPrecondition, InvalidArgument
from paramserver.lab.cluster import Cluster
from paramserver.model.versions import PARTS
from paramserver.worker.reader import Reader
from tests.process.training import STABLE_OPTIONS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(folder=tmp_path_factory.mktemp("parts"), options=STABLE_OPTIONS) as running:
        running.await_leaders(range(4))
        yield running


@pytest.mark.timeout(120)
def test_version_becomes_visible_when_last_part_arrives(cluster: Cluster) -> None:
    """Two publishers each send one part. Readers see only complete versions, and a tensor in both parts is rejected."""
    with (
        paramserver.connect(cluster.endpoints, timeout=30) as first_client,
        paramserver.connect(cluster.endpoints, timeout=30) as second_client,
        ThreadPoolExecutor(2) as threads,
    ):
        publishers = [
            paramserver.Publisher(client, "whole", part=(at, 2))
            for at, client in enumerate((first_client, second_client))
        ]
        reader = paramserver.Subscriber(first_client, "whole")

        def publish(part: int, version: int, timeout: float = 60) -> paramserver.Published:
            weights = {f"layer{part}": np.full(3, version, np.float32)}
            return publishers[part].publish(weights, version=version, timeout=timeout)

        for version in (1, 2):
            published = list(threads.map(lambda part, at=version: publish(part, at), range(2)))
            weights = reader.pull()
            assert {name: values[0] for name, values in weights.items()} == {"layer0": version, "layer1": version}
            assert weights.changed == ("layer0", "layer1")
            assert {weights.digest} == {result.digest for result in published}
            assert paramserver.Subscriber(second_client, "whole").pull().safetensors == weights.safetensors
        listed = reader._start(reader._core.exactly(2, bytes.fromhex(weights.digest)), 30)
        assert list(listed.result()) == [PARTS]
        with pytest.raises(DeadlineExceeded, match="'whole@part1' has no version 3 yet"):
            publish(0, 3, timeout=5)  # The other publisher does not send its part.
        assert reader.pull().version == 2
        other = threads.submit(publish, 1, 3)
        assert publish(0, 3).version == other.result().version == 3
        assert reader.pull()["layer1"][0] == 3
        assert [result.version for result in threads.map(lambda each: each.rollback(to=2), publishers)] == [2, 2]
        assert reader.pull()["layer0"][0] == 2
        threads.submit(publishers[1].publish, {"layer0": np.zeros(1)}, version=4, timeout=60)
        with pytest.raises(InvalidArgument, match="tensor 'layer0' is in part 0 and in part 1"):
            publish(0, 4)
        for publisher in publishers:
            publisher.close()
        second_client.close()  # This ends part 1's wait for a version that never completes.
        first_client.delete("whole")
        assert not [model.name for model in first_client.models() if model.name.startswith("whole")]


@pytest.mark.timeout(120)
def test_part_that_missed_rollback_is_rejected_with_hint(cluster: Cluster) -> None:
    """Only part 0 rolls back. Part 1 cannot publish until it does too, so parts never mix (P1 whole-versions)."""
    with paramserver.connect(cluster.endpoints, timeout=30) as client, ThreadPoolExecutor(2) as threads:
        parts = [paramserver.Publisher(client, "back", part=(at, 2), keep=3) for at in range(2)]
        reader = paramserver.Subscriber(client, "back")

        def publish(part: int, version: int, value: float) -> paramserver.Published:
            return parts[part].publish({f"w{part}": np.full(3, value)}, version=version, timeout=100)

        for version in (1, 2, 3):
            list(threads.map(lambda part, at=version: publish(part, at, at), range(2)))
        assert parts[0].rollback(to=1).version == 1
        assert reader.pull().version == 1
        waiting = threads.submit(publish, 0, 2, 2.5)
        while client.describe("back@part0").published[-1].version != 2:
            time.sleep(0.05)
        with pytest.raises(FailedPrecondition, match=r"'back' was rolled back to version 1 .* call rollback\(to=1\)"):
            publish(1, 4, 4)
        assert reader.pull().version == 1
        parts[1].rollback(to=1)
        publish(1, 2, 2.5)
        assert waiting.result().version == 2
        assert {values[0] for values in reader.pull().values()} == {2.5}
        for part in parts:
            part.close()


@pytest.mark.timeout(120)
def test_weights_list_shows_total_size_of_parts(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    """Two parts of 4,000 bytes each are published. `weights list` reports the sum of their sizes."""
    with paramserver.connect(cluster.endpoints, timeout=30) as client, ThreadPoolExecutor(2) as threads:
        parts = [paramserver.Publisher(client, "sized", part=(at, 2)) for at in range(2)]
        weights = {"w": np.ones(1000, np.float32)}
        result = list(
            threads.map(lambda at: parts[at].publish({f"{at}": weights["w"]}, version=1, timeout=60), range(2))
        )
        assert entry.run(["weights", "list", "--json", "--servers", cluster.endpoints]) == 0
        listed = {model["name"]: model["versions"] for model in json.loads(capsys.readouterr().out)["published"]}
        assert listed["sized"][0]["size"] == sum(part.size for part in result) > 8000
        for part in parts:
            part.close()


@pytest.mark.timeout(120)
def test_follow_allows_pull_longer_than_client_timeout(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pull of a trained model takes 0.5 s with a client timeout of 0.1 s. It completes in one attempt."""
    begun: list[object] = []
    pull = Reader.pull

    async def slow(reader: Reader, *wanted: Any, **options: Any) -> Any:
        begun.append(reader)
        await asyncio.sleep(0.5)
        return await pull(reader, *wanted, **options)

    async def scenario() -> None:
        async with aio.connect(cluster.endpoints, timeout=30) as client:
            await client.model("slow", {"w": (2,)}, optimizer=paramserver.sgd(1.0), rank=0, initial={"w": np.ones(2)})
            monkeypatch.setattr(Reader, "pull", slow)
            client._client._calls.timeout_s = 0.1
            assert (await anext(aio.Subscriber(client, "slow").follow())).version == 0
            client._client._calls.timeout_s = 30

    asyncio.run(scenario())
    assert len(begun) == 1, "the pull was cancelled and restarted"


@pytest.mark.timeout(120)
def test_loading_checkpoint_counts_as_lag(cluster: Cluster, tmp_path: Path) -> None:
    """A checkpoint replaces the model at the same version. The subscriber's lag is 1 until it pulls epoch 2."""
    with paramserver.connect(cluster.endpoints, timeout=30) as client:
        client.model("again", {"w": (2,)}, optimizer=paramserver.sgd(1.0), rank=0, initial={"w": np.ones(2)}).close()
        reader = paramserver.Subscriber(client, "again")
        assert (reader.pull().epoch, reader.lag) == (1, 0)
        client.save("again", tmp_path / "again.npz")
        client.load(tmp_path / "again.npz", replace=True)
        assert reader.lag == 1
        assert (reader.pull().epoch, reader.lag) == (2, 0)


@pytest.mark.timeout(120)
def test_asyncio_publisher_and_subscriber_work(cluster: Cluster) -> None:
    """The asyncio API publishes, rolls back, follows and cancels a wait. It also follows a trained model."""

    async def scenario() -> None:
        async with aio.connect(cluster.endpoints, timeout=30) as client:
            reader = aio.Subscriber(client, "awaited")
            first = asyncio.create_task(reader.pull())
            async with aio.Publisher(client, "awaited") as publisher:
                await publisher.publish({"w": np.ones(3)}, version=1)
                assert (await first).version == 1
                following = reader.follow(timeout=30)
                await publisher.publish({"w": np.zeros(3)}, version=2)
                assert await reader.lag() == 1
                assert (await anext(following)).version == 2
                assert (await publisher.rollback(to=1)).epoch == 2
                assert (await anext(following)).version == 1
                waiting = asyncio.create_task(anext(following))
                await asyncio.sleep(0)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
            model = await client.model(
                "trained", {"w": (2,)}, optimizer=paramserver.sgd(1.0), rank=0, initial={"w": np.ones(2)}
            )
            trained = aio.Subscriber(client, "trained")
            assert (await trained.pull()).version == 0
            await model.push({"w": np.ones(2)})
            assert (await anext(trained.follow(timeout=30))).version == 1

    asyncio.run(scenario())


def publish_part(publisher: paramserver.Publisher, part: int, version: int, value: float, timeout: float = 100) -> None:
    publisher.publish({f"w{part}": np.full(3, value)}, version=version, timeout=timeout)


def await_part(client: paramserver.Client, name: str, version: int) -> None:
    while all(record.version != version for record in client.describe(name).published):
        time.sleep(0.02)


def leave_part_behind(client: paramserver.Client, name: str, part: int, version: int) -> None:
    """Publish one part and abandon it, like a process that dies while waiting for the other part."""
    with paramserver.Publisher(client, name, part=(part, 2)) as publisher:
        waiting = publisher._start_publish({f"w{part}": np.full(3, -1.0)}, version, 100)
        await_part(client, f"{name}@part{part}", version)
        waiting._job.end()


@pytest.mark.timeout(200)
def test_a_restarted_trainer_replaces_the_parts_of_its_earlier_run(cluster: Cluster) -> None:
    """A dead trainer leaves one part behind. In either start order, the version contains only the new run's parts."""
    with paramserver.connect(cluster.endpoints, timeout=60) as client, ThreadPoolExecutor(1) as threads:
        for version, (left, first) in enumerate([(1, 0), (1, 1), (0, 0)]):
            leave_part_behind(client, "runs", left, version)
            with paramserver.Publisher(client, "runs", part=(first, 2)) as early:
                waiting = threads.submit(publish_part, early, first, version, version)
                if first == 0:
                    await_part(client, "runs@part0", version)
                with paramserver.Publisher(client, "runs", part=(1 - first, 2)) as late:
                    publish_part(late, 1 - first, version, version)
                    waiting.result()
            weights = paramserver.Subscriber(client, "runs").pull()
            assert (weights.epoch, weights.version, weights["w0"][0], weights["w1"][0]) == (1, *[version] * 3)


@pytest.mark.timeout(120)
def test_a_part_that_waits_is_sent_again_when_part_0_starts(cluster: Cluster) -> None:
    """Part 1 is published before part 0's publisher starts. The version still completes with both parts."""
    with paramserver.connect(cluster.endpoints, timeout=60) as client, ThreadPoolExecutor(1) as threads:
        with paramserver.Publisher(client, "late", part=(1, 2)) as second:
            waiting = threads.submit(publish_part, second, 1, 1, 1.0)
            await_part(client, "late@part1", 1)
            with paramserver.Publisher(client, "late", part=(0, 2)) as first:
                publish_part(first, 0, 1, 1.0)
                waiting.result()
        assert set(paramserver.Subscriber(client, "late").pull()) == {"w0", "w1"}
