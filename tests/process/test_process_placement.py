"""Real servers spread blocks over groups, leaders over nodes and pulls over replicas."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator

import numpy as np
import pytest

import paramserver
from paramserver.admin import loads, status
from paramserver.admin.loads import NodeTotal
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.api.model.model import Model
from paramserver.worker.pull import replicas
from tests.process.raw_client import SLOW_ELECTIONS, caught_up, preferred_leaders
from tests.process.small import SMALL

GROUPS = 6
BLOCK_BYTES = 64 << 10
BLOCKS = 48
ELEMENTS = BLOCKS * BLOCK_BYTES // 4
ZONES = {1: "east", 2: "west", 3: "west"}
pytestmark = pytest.mark.timeout(90)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # Data resent to a new leader would count twice, so wait for the preferred leaders and keep them in place.
    flags = (*SMALL.flags, *SLOW_ELECTIONS, "--prefer-after-ms", "500", "--groups", str(GROUPS))
    with Cluster(options=ServerOptions(flags=flags, zones=ZONES)) as cluster:
        await_preferred(cluster)
        yield cluster


def await_preferred(cluster: Cluster) -> None:
    preferred = preferred_leaders(cluster)
    cluster.wait_for(
        lambda: status.leaders(cluster.statuses(timeout_s=60)) == preferred, "the preferred leaders", poll_s=0.2
    )


@pytest.fixture
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the client from retrying at another replica after a brief stall, which would distort the block counts."""
    monkeypatch.setattr(replicas, "SILENCE_FIRST_S", 60.0)


def values() -> dict[str, np.ndarray]:
    return {"w": np.arange(ELEMENTS, dtype=np.float32)}


def create(client: paramserver.Client, name: str) -> Model:
    return client.model(
        name, {"w": (ELEMENTS,)}, optimizer=paramserver.sgd(1.0), rank=0, initial=values(), block_bytes=BLOCK_BYTES
    )


def pulled(cluster: Cluster) -> dict[int, int]:
    """Return how many blocks each node has served to pulls since it started."""
    return {total.node: total.load.pulls for total in loads.by_node(cluster.statuses(timeout_s=60))}


def pulled_since(cluster: Cluster, before: dict[int, int], least: int) -> dict[int, int]:
    """Wait until the servers have counted at least `least` new blocks, and return the increase per node."""
    cluster.wait_for(lambda: sum(pulled(cluster).values()) - sum(before.values()) >= least, "blocks to be counted")
    return {node: count - before[node] for node, count in pulled(cluster).items()}


@pytest.mark.usefixtures("long_timeouts")
def test_blocks_and_leaders_are_balanced_and_shown_in_status(cluster: Cluster) -> None:
    """Six groups hold equal shares of 48 blocks, and each node leads two. The status counts one step's bytes
    exactly.
    """
    with paramserver.connect(cluster.endpoints) as client:
        model = create(client, "even")
        before = {total.node: total.load for total in loads.by_node(cluster.statuses(timeout_s=60))}
        weights = model.push_pull({"w": np.ones(ELEMENTS, np.float32)}).result()
        assert np.array_equal(weights["w"], values()["w"] - 1)
        cluster.wait_for(lambda: client.zones == ZONES, "the zones")

        def even() -> tuple[NodeTotal, ...] | None:
            totals = loads.by_node(cluster.statuses(timeout_s=60))
            return totals if all(len(total.leads) == GROUPS // 3 for total in totals) else None

        nodes = cluster.wait_for(even, "evenly spread leaders")
        assert [total.blocks_led for total in nodes] == [BLOCKS // 3] * 3
        assert [total.zone for total in nodes] == list(ZONES.values())
        groups = loads.by_group(cluster.statuses(timeout_s=60))
        assert [total.group for total in groups] == list(range(1, GROUPS + 1))
        assert [total.weight_bytes for total in groups] == [ELEMENTS * 4 // GROUPS] * GROUPS
        load_pairs = [(total.load, before[total.node]) for total in nodes]
        assert sum(now.pushed_bytes - then.pushed_bytes for now, then in load_pairs) == ELEMENTS * 4
        assert sum(now.returned_bytes - then.returned_bytes for now, then in load_pairs) == ELEMENTS * 4
        assert sum(now.pushes - then.pushes for now, then in load_pairs) == BLOCKS
        assert all(now.pulls == then.pulls for now, then in load_pairs), "returned weights must not count as pulls"
        result = cluster.command("status", "--timeout", "30", "--json")
        assert result.returncode == 0
        load = json.loads(result.stdout)["load"]
        assert [group["blocks"] for group in load["groups"]] == [BLOCKS // GROUPS] * GROUPS
        text = cluster.command("status", "--timeout", "30").stdout
        assert "blocks led" in text
        assert "east" in text


@pytest.mark.usefixtures("long_timeouts")
def test_nearest_policy_pulls_only_from_own_zone(cluster: Cluster) -> None:
    """A client in zone west pulls a model. The node in zone east serves no block."""
    with (
        paramserver.connect(cluster.endpoints) as trainer,
        paramserver.connect(cluster.endpoints, pull_policy="nearest", zone="west") as client,
    ):
        create(trainer, "near")
        model = client.model("near")
        cluster.wait_for(lambda: client.zones == ZONES, "the zones")
        cluster.wait_for(lambda: not client.unreachable(), "connections to all servers")
        caught_up(cluster)
        before = pulled(cluster)
        assert np.array_equal(model.pull(version=0)["w"], values()["w"])
        counts = pulled_since(cluster, before, BLOCKS)
        assert (counts[1], sum(counts.values())) == (0, BLOCKS)


@pytest.mark.usefixtures("long_timeouts")
def test_pulls_are_spread_and_survive_server_kill(cluster: Cluster) -> None:
    """All three nodes serve a share of the blocks. Pulls keep succeeding when node 3 is killed."""
    with paramserver.connect(cluster.endpoints) as trainer, paramserver.connect(cluster.endpoints) as client:
        create(trainer, "spread")
        model = client.model("spread")
        cluster.wait_for(lambda: not client.unreachable(), "connections to all servers")
        caught_up(cluster)
        before = pulled(cluster)
        rounds = 6
        for _ in range(rounds):
            assert np.array_equal(model.pull(version=0)["w"], values()["w"])
        counts = pulled_since(cluster, before, rounds * BLOCKS)
        assert sum(counts.values()) == rounds * BLOCKS, "each pull must fetch each block once"
        assert min(counts.values()) >= rounds * BLOCKS // 6, f"every node must serve a share: {counts}"

        done, failures, pulls = threading.Event(), list[BaseException](), list[None]()

        def read() -> None:
            try:
                while not done.is_set():
                    assert np.array_equal(model.pull(version=0, timeout=60)["w"], values()["w"])
                    pulls.append(None)
            except BaseException as error:
                failures.append(error)

        reader = threading.Thread(target=read)
        reader.start()
        try:
            cluster.wait_for(lambda: bool(pulls or failures), "a first pull")
            cluster.kill(3)
            enough = len(pulls) + 10
            cluster.wait_for(lambda: len(pulls) >= enough or bool(failures), "pulls without node 3")
        finally:
            done.set()
            reader.join()
            cluster.start_server(3)
        assert not failures


def test_pull_during_training_returns_single_version(cluster: Cluster) -> None:
    """Pulls read from all replicas, which can be a step apart. Each returns one version, and versions never
    decrease.
    """
    with paramserver.connect(cluster.endpoints) as trainer, paramserver.connect(cluster.endpoints) as client:
        trained = create(trainer, "trained")
        model = client.model("trained")
        before = pulled(cluster)
        done, failures = threading.Event(), list[BaseException]()

        def train() -> None:
            try:
                while not done.is_set():
                    trained.push_pull({"w": np.ones(ELEMENTS, np.float32)}).result(60)
            except BaseException as error:
                failures.append(error)

        training = threading.Thread(target=train)
        training.start()
        versions: list[int] = []

        def enough() -> bool:
            """Return whether the pulls have covered several versions and every node."""
            if len(versions) < 20 or len(set(versions)) < 3:
                return False
            return all(count > before[node] for node, count in pulled(cluster).items())

        try:
            while not failures and not enough():
                weights = model.pull(timeout=60)
                assert set(weights.versions) == {weights.version}
                assert np.array_equal(weights["w"], values()["w"] - weights.version)
                versions.append(weights.version)
        finally:
            done.set()
            training.join()
        assert not failures
        assert versions == sorted(versions)
