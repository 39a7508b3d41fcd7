"""Publishing and subscribing on real servers.

Readers get complete versions, in order, from one publisher (P1 whole-versions, P2 never-backwards, P3 one-publisher).
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes, entry
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.publish import version_reader
from paramserver.worker.pull.puller import Puller
from tests.process.publishing_helpers import check, state
from tests.process.small import SMALL


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A single server, so that no replica lags and no leader changes."""
    options = ServerOptions(flags=(*SMALL.flags, "--groups=3"))
    with Cluster(1, folder=tmp_path_factory.mktemp("publishing"), options=options) as running:
        running.await_leaders(range(4))
        yield running


@pytest.fixture
def client(cluster: Cluster) -> Iterator[paramserver.Client]:
    with paramserver.connect(",".join(cluster.addresses.values()), timeout=30) as connected:
        yield connected


@pytest.mark.timeout(120)
@pytest.mark.parametrize("awaited", [False, True])
def test_following_raises_closed_if_the_client_closes_during_a_pull(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, awaited: bool
) -> None:
    """The client closes while `follow` waits for a response. The blocking and asyncio forms both raise Closed."""
    pulling = threading.Event()

    async def forever(*_: Any) -> None:
        pulling.set()
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with paramserver.aio.connect(cluster.endpoints) as client:
            if awaited:
                following = asyncio.ensure_future(anext(paramserver.aio.Subscriber(client, "later").follow()))
            else:
                versions = paramserver.Subscriber(client._client, "later").follow()
                following = asyncio.ensure_future(asyncio.to_thread(next, versions))
            await asyncio.to_thread(pulling.wait)
        with pytest.raises(paramserver.errors.Closed):
            await following

    monkeypatch.setattr(Catalogue, "published", forever)
    asyncio.run(scenario())


@pytest.mark.timeout(120)
def test_full_versions_are_uploaded_in_background(client: paramserver.Client) -> None:
    """Only the first of 12 publishes waits for a full upload. Recent full versions still appear for new subscribers."""
    weights = np.random.default_rng(4).standard_normal(700_000, np.float32)
    with paramserver.Publisher(client, "steady", dtype="bf16", keep=1, keep_deltas=3) as publisher:
        full_versions = set()
        for version in range(12):
            weights[version::1000] += 1
            digest = publisher.publish({"w": weights}, version=version).digest
            published = client.describe("steady").published
            assert bool(published[-1].weights) == (version == 0)
            full_versions |= {record.version for record in published if record.weights}
        assert len(full_versions) >= 3
        assert paramserver.Subscriber(client, "steady").pull().digest == digest
    names = {model.name for model in client.models() if model.name.startswith("steady@")}
    assert len(names) <= 5


@pytest.mark.timeout(120)
@pytest.mark.parametrize(("held", "received"), [(True, 1), (False, 4)])
def test_slow_reader_gets_its_version_only_while_holding_it(
    client: paramserver.Client, monkeypatch: pytest.MonkeyPatch, held: bool, received: int
) -> None:
    """Three versions are published during a slow read. The reader gets its original version if it renews its hold,
    and otherwise the newest (P4 bounded-versions).
    """
    contact_times_s: list[float] = []
    hold = Catalogue.hold

    async def holding(catalogue: Catalogue, weights: int) -> Any:
        response = await (hold(catalogue, weights) if held else catalogue.describe(model=weights))
        contact_times_s.append(time.monotonic())
        return response

    monkeypatch.setattr(Catalogue, "hold", holding)
    if not held:
        monkeypatch.setattr(Catalogue, "published", lambda catalogue, name, *_: catalogue.describe(name))
    reading, published = threading.Event(), threading.Event()

    class Slow(Puller):
        async def pull(self, *arguments: Any) -> Any:
            contact_times_s.append(time.monotonic())
            reading.set()
            await asyncio.to_thread(published.wait, 30)  # Do not block the event loop, which the publisher shares.
            return await super().pull(*arguments)

    pulled: list[paramserver.Weights] = []
    with paramserver.Publisher(client, f"slow {held}", keep_deltas=0) as publisher:
        publisher.publish(state(1), version=1)
        monkeypatch.setattr(version_reader, "Puller", Slow)
        reader = threading.Thread(target=lambda: pulled.append(paramserver.Subscriber(client, f"slow {held}").pull()))
        reader.start()
        assert reading.wait(30)
        for version in (2, 3, 4):
            publisher.publish(state(version), version=version)
        published.set()
        reader.join()
    # On a busy machine, the reader may renew its hold too late.
    late = max(np.diff([*contact_times_s, time.monotonic()])) > 1.5
    assert pulled[0].version == received or (late and pulled[0].version == 4)
    check(pulled[0])


@pytest.mark.timeout(180)
def test_readers_get_complete_versions_in_order_while_leaders_die(tmp_path: Path) -> None:
    """Two leaders are killed during nine publishes. Each version is readable as soon as `publish` returns."""
    with Cluster(3, folder=tmp_path, options=SMALL) as cluster, paramserver.connect(cluster.endpoints) as client:
        publish_while_leaders_die(cluster, client)


def publish_while_leaders_die(cluster: Cluster, client: paramserver.Client) -> None:
    seen: list[list[int]] = [[], []]
    last, problems = 9, []

    def follow(index: int) -> None:
        try:
            with paramserver.connect(",".join(cluster.addresses.values()), timeout=30) as mine:
                for weights in paramserver.Subscriber(mine, "faults").follow(timeout=180):
                    check(weights)
                    seen[index].append(weights.version)
                    if weights.version == last:
                        return
        except Exception as error:  # shown by the assertion below
            problems.append(repr(error))

    readers = [threading.Thread(target=follow, args=(index,)) for index in range(len(seen))]
    for reader in readers:
        reader.start()
    with paramserver.Publisher(client, "faults") as publisher:
        for version in range(1, last + 1):
            if version in (4, 8):
                cluster.wait_for(lambda: all(seen) or bool(problems), "both readers to follow")
                killed = cluster.leader_of(version // 4 - 1) or 1
                cluster.kill(killed)
            publisher.publish(state(version), version=version, timeout=60)
            assert paramserver.Subscriber(client, "faults").pull(timeout=60).version == version
            if version == 6:
                cluster.restart(killed)
                cluster.await_leaders(range(4))
    for reader in readers:
        reader.join()
    assert not problems
    for versions in seen:
        assert versions == sorted(set(versions))
        assert versions[-1] == last


@pytest.mark.timeout(120)
def test_files_are_published_and_mirrored_by_commands(
    cluster: Cluster, client: paramserver.Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The `weights` commands publish, mirror, roll back, follow and list versions. Bad input gets specific exit
    codes.
    """

    def run(*args: str) -> tuple[int, str]:
        code = entry.run(["weights", *args, "--servers", ",".join(cluster.addresses.values())])
        return code, "".join(capsys.readouterr())

    np.savez(tmp_path / "net.npz", w=np.arange(4, dtype=np.float32), n=np.int64(3))
    assert run("publish", str(tmp_path / "net.npz"), "--dtype", "bf16")[1].startswith(
        "version 0 of net, epoch 1, digest "
    )
    mirror = tmp_path / "mirror"
    (tmp_path / "files").mkdir()
    for name in ("config.json", "old.safetensors", "model.safetensors.index.json"):
        (tmp_path / "files" / name).write_text(name)
    for version in ("3", "5", "6"):
        assert run("publish", str(tmp_path / "net.npz"), "--version", version)[0] == 0
        assert run("mirror", "net", str(mirror), "--count", "1")[0] == 0
    for _ in range(2):  # A version that is already mirrored also gets the extra files.
        assert run("mirror", "net", str(mirror), "--count", "1", "--beside", str(tmp_path / "files"))[0] == 0
    expected_files = ["config.json", "model.safetensors", "version.json"]
    assert sorted(path.name for path in (mirror / "latest").iterdir()) == expected_files
    assert run("mirror", "net", str(mirror), "--beside", str(tmp_path / "none"))[0] == codes.USAGE
    assert sorted(path.name for path in mirror.iterdir()) == ["2-5", "2-6", "latest"]
    assert (mirror / "latest").resolve() == mirror / "2-6"
    # Publishing a mirrored file again gives the same digest.
    again = run("publish", str(mirror / "latest" / "model.safetensors"), "--name", "copy")[1]
    assert again.split()[-1] == json.loads((mirror / "latest" / "version.json").read_text())["digest"]
    assert run("rollback", "net", "--to", "5")[1].startswith("version 5 of net, epoch 3, ")
    assert run("follow", "net", "--count", "1")[1].startswith("version 5 of net, epoch 3, ")
    code, output = run("list", "--json")
    listed = {
        model["name"]: [version["version"] for version in model["versions"]]
        for model in json.loads(output)["published"]
    }
    assert code == 0
    assert (listed["net"][-1], listed["copy"]) == (5, [0])
    (tmp_path / "bad.safetensors").write_bytes(b"no weights")
    assert run("publish", str(tmp_path / "bad.safetensors"))[0] == codes.CHECK_FAILED
    assert run("publish", str(tmp_path / "none.npz"))[0] == codes.USAGE
    assert run("publish", str(tmp_path / "net.npz"), "--version", "4")[0] == codes.REFUSED
    assert run("rollback", "nobody", "--to", "5")[0] == codes.USAGE


@pytest.mark.timeout(120)
def test_guide_example_prints_documented_output(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    page = (Path(__file__).parents[2] / "docs/guide/publish.md").read_text()
    code = page.partition("```python\n")[2].partition("```")[0]
    exec(code.replace("127.0.0.1:7101", cluster.endpoints).replace('"policy"', '"guide"'), {})
    assert f"# {capsys.readouterr().out}" in code
