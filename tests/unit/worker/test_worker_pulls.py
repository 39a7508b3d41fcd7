"""Tests how pulls are spread over replicas and retried when a replica fails."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.optimizers import sgd
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.api.model.model import Model
from paramserver.worker.pull import puller, replicas
from paramserver.worker.pull.replicas import SILENCE_FIRST_S
from paramserver.worker.transport.retry import RETRIES_AT_ONCE, RETRIES_PER_S
from tests.unit.worker.fake import CLUSTER, FakeCluster, FakeNetwork
from tests.unit.worker.helpers import gradients, model_of, until

# Replica selection depends on response times and on the time since each failure.
pytestmark = pytest.mark.usefixtures("client_time")

ELEMENTS = 60 * 1024
"""60 blocks of 4 KiB, 20 in each of three groups."""
PIECE_BLOCKS = 4


class FaultyNetwork(FakeNetwork):
    """A network that passes each node's pull responses through the function `does[node]`."""

    def __init__(
        self, cluster: FakeCluster, behaviors: dict[int, Callable[[list[BlockFrame]], Iterator[BlockFrame]]]
    ) -> None:
        super().__init__(cluster)
        self._behaviors = behaviors

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        node = next(node for node, known in self.cluster.addresses.items() if known == address)
        frames = super().pull(address, request, timeout_s)
        received = [frame async for frame in frames]
        for frame in self._behaviors.get(node, iter)(received):
            yield frame


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(puller, "PIECE_BLOCKS_MAX", PIECE_BLOCKS)


def client_of(cluster: FakeCluster, behaviors: dict[int, Any] | None = None, **options: Any) -> Client:
    network: Any = partial(FaultyNetwork, cluster, behaviors if behaviors is not None else {})
    return connect(list(cluster.addresses.values()), network=network, **{"timeout": 5.0, **options})


def large_model(client: Client, **options: Any) -> Model:
    values = {"w": np.arange(ELEMENTS, dtype=np.float32)}
    settings = {"optimizer": sgd(0.5), "initial": values, "block_bytes": 4096, "rank": 0, **options}
    return client.model("large", {"w": (ELEMENTS,)}, **settings)


def requested_blocks(cluster: FakeCluster) -> Counter[int]:
    """Return the number of blocks requested from each node."""
    counts: Counter[int] = Counter()
    for node, request in cluster.pulls:
        counts[node] += len(request.blocks)
    return counts


def assert_initial_weights(model: Model, weights: Any) -> None:
    assert np.array_equal(weights["w"], np.arange(ELEMENTS, dtype=np.float32))
    assert weights.versions == (0,) * 60


@pytest.mark.parametrize("policy", ["least_outstanding", "round_robin"])
def test_a_pull_of_a_model_is_spread_over_all_replicas(policy: str) -> None:
    """The 60 blocks are each requested once, in small pieces that are spread evenly over three nodes."""
    cluster = FakeCluster()
    with client_of(cluster, pull_policy=policy) as client:
        model = large_model(client)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        counts = requested_blocks(cluster)
        assert sum(counts.values()) == 60, "no block may be requested twice"
        assert set(counts) == {1, 2, 3}
        assert max(counts.values()) - min(counts.values()) <= 2 * PIECE_BLOCKS
        assert all(len(request.blocks) <= PIECE_BLOCKS for _, request in cluster.pulls)


def test_the_leader_policy_asks_leaders_only() -> None:
    """With `pull_policy="leader"`, a large model is pulled correctly, and each group's requests go only to its
    leader.
    """
    cluster = FakeCluster()
    with client_of(cluster, pull_policy="leader") as client:
        model = large_model(client)
        until(lambda: len(client.leaders()) == 4)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert {(node, request.group) for node, request in cluster.pulls} == {(1, 1), (2, 2), (3, 3)}


def test_nearest_policy_prefers_its_zone_and_falls_back_to_others() -> None:
    """Only node 2 is in the client's zone and serves the first pull. After it dies, nodes 1 and 3 serve the second."""
    cluster = FakeCluster()
    cluster.zones = {1: "east", 2: "west", 3: "east"}
    with client_of(cluster, pull_policy="nearest", zone="west") as client:
        model = large_model(client)
        until(lambda: client.zones == cluster.zones)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert set(requested_blocks(cluster)) == {2}
        cluster.kill(2)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert set(requested_blocks(cluster)) == {1, 3}
        until(lambda: client.zones == {1: "east", 3: "east"})


def test_invalid_zone_labels_are_ignored() -> None:
    cluster = FakeCluster()
    cluster.zones = {1: "a\nb", 2: "x" * 64, 3: "west"}
    with client_of(cluster) as client:
        until(lambda: client.zones)
        assert client.zones == {3: "west"}


def reject(reason: Reason, **more: Any) -> Callable[[list[BlockFrame]], Iterator[BlockFrame]]:
    def behaviors(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
        raise Refusal(reason, "not here", **more)
        yield

    return behaviors


class Waiting(FakeNetwork):
    """Responds to each pull with WAIT, and then pauses for longer than the silence timeout."""

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        yield BlockFrame(block=0, step=0, version=0, status=BlockStatus.WAIT)
        await asyncio.sleep(0.1)
        async for frame in super().pull(address, request, timeout_s):
            yield frame


def test_wait_response_prevents_a_retry_on_another_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each server sends WAIT and then exceeds the silence timeout. No block is requested twice."""
    monkeypatch.setattr(replicas, "SILENCE_FIRST_S", 0.05)
    monkeypatch.setattr(replicas, "SILENCE_MOST_S", 0.05)
    monkeypatch.setattr(puller, "SILENCE_S", 0.05)
    cluster = FakeCluster()
    network: Any = partial(Waiting, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=60.0) as client:
        model = large_model(client)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert sum(requested_blocks(cluster).values()) == 60, "no block may be requested twice"


def disconnect_midway(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
    """Deliver one block and then break the connection."""
    yield frames[0]
    raise Refusal(Reason.NOT_READY, "Socket closed", code="UNAVAILABLE")


def corrupt(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
    for frame in frames:
        yield BlockFrame(
            block=frame.block,
            step=0,
            version=frame.version,
            status=frame.status,
            crc=frame.crc ^ 1,
            payload=frame.payload,
        )


def end_early(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
    yield from frames[:2]


FAILURES = {
    "it does not know the model yet": reject(Reason.NOT_FOUND),
    "it is behind": reject(Reason.NOT_READY),
    "it is full": reject(Reason.BUSY, retry_after_ms=50),
    "it has passed the version": reject(Reason.GONE),
    "it is being rebuilt": reject(Reason.DAMAGED),
    "it does not get there in time": reject(Reason.DEADLINE),
    "it dies under way": disconnect_midway,
    "its blocks are damaged": corrupt,
    "it ends early": end_early,
}


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("policy", ["least_outstanding", "round_robin", "leader"])
def test_failed_pull_is_retried_on_another_replica(failure: str, policy: str) -> None:
    """Node 1 rejects, corrupts or truncates its responses. The pull succeeds and repeats only the blocks requested
    from node 1.
    """
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {}
    with client_of(cluster, behaviors, pull_policy=policy) as client:
        model = large_model(client)
        behaviors.update({1: FAILURES[failure]})
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert requested_blocks(cluster)[1], "node 1 must have received a request"
        assert sum(requested_blocks(cluster).values()) <= 60 + requested_blocks(cluster)[1], (
            "only node 1's blocks may be requested again"
        )
        assert not model.why()


def test_next_pull_avoids_a_replica_that_just_failed() -> None:
    """Node 2 rejects a pull as NOT_READY. The next pull returns the right weights without requesting any block from
    it.
    """
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {}
    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        behaviors.update({2: reject(Reason.NOT_READY)})
        model.pull()
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull())
        assert 2 not in requested_blocks(cluster)


def test_timeout_reports_the_error_from_a_reachable_replica() -> None:
    """Nodes 1 and 3 are down, and node 2 rejects the pull. The timeout gives node 2's reason instead of a connection
    error.
    """
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {}
    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        behaviors[2] = reject(Reason.UNCONFIRMED)
        cluster.kill(1)
        cluster.kill(3)
        cluster.pulls.clear()
        with pytest.raises(errors.DeadlineExceeded, match="group 1: not here; group 2: not here; group 3: not here"):
            model.pull(timeout=0.3)
        assert set(requested_blocks(cluster)) == {2}


def test_retry_budget_limits_requests_when_all_replicas_fail() -> None:
    """Every replica rejects pulls for one second. The requests stay within the budget, and a later pull succeeds."""
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {}
    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        behaviors.update(dict.fromkeys((1, 2, 3), reject(Reason.NOT_READY)))
        cluster.pulls.clear()
        with pytest.raises(errors.DeadlineExceeded, match="not here"):
            model.pull(timeout=1.0)
        at_first = 3 * puller.PIECES_A_REPLICA * len(model.groups)
        assert at_first < len(cluster.pulls) <= at_first + RETRIES_AT_ONCE + RETRIES_PER_S + 10
        behaviors.clear()
        assert_initial_weights(model, model.pull())


def test_a_version_is_gone_only_when_no_replica_has_it() -> None:
    """The pull succeeds while node 3 has the version. It raises Gone once node 3 also lacks it or is down."""
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {1: reject(Reason.GONE), 2: reject(Reason.GONE)}
    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        assert_initial_weights(model, model.pull(version=0))
        behaviors[3] = reject(Reason.GONE)
        with pytest.raises(errors.Gone):
            model.pull(version=0)
        cluster.kill(3)
        del behaviors[3]
        with pytest.raises(errors.Gone):
            model.pull(version=0)


@pytest.mark.parametrize("reason", [Reason.DAMAGED, Reason.NOT_READY, Reason.NOT_FOUND])
def test_a_replica_that_cannot_serve_does_not_hide_that_a_version_is_gone(reason: Reason) -> None:
    """An elastic rank that has fallen behind rejoins only when it learns that its version is gone."""
    behaviors: dict[int, Any] = {}
    with client_of(FakeCluster(), behaviors) as client:
        model = large_model(client)
        behaviors.update({1: reject(Reason.GONE), 2: reject(Reason.GONE), 3: reject(reason)})
        with pytest.raises(errors.Gone):
            model.pull(version=0, timeout=20)


def test_unresponsive_replica_is_abandoned_for_another() -> None:
    """Node 2 accepts requests but never responds. The pull finishes from the other replicas."""
    import asyncio

    class Silent(FaultyNetwork):
        async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
            if address == self.cluster.addresses[2]:
                self.cluster.pulls.append((2, request))
                await asyncio.Event().wait()
            async for frame in super().pull(address, request, timeout_s):
                yield frame

    cluster = FakeCluster()
    network: Any = lambda: Silent(cluster, {})  # noqa: E731
    with connect(list(cluster.addresses.values()), network=network, timeout=5.0) as client:
        model = large_model(client)
        cluster.pulls.clear()
        assert_initial_weights(model, model.pull(timeout=4 * SILENCE_FIRST_S))
        assert requested_blocks(cluster)[2]


def test_pull_waits_for_a_lagging_replica_if_others_dropped_the_version() -> None:
    """Two replicas report GONE, and the third is not ready for 40 requests. The pull retries until it succeeds."""
    cluster = FakeCluster()
    behind = {"left": 40}

    def catches_up(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
        if behind["left"]:
            behind["left"] -= 1
            raise Refusal(Reason.NOT_READY, "not here")
        yield from frames

    behaviors: dict[int, Any] = {}
    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        behaviors.update({1: reject(Reason.GONE), 2: reject(Reason.GONE), 3: catches_up})
        assert_initial_weights(model, model.pull(version=0))
    assert behind["left"] == 0


@pytest.mark.parametrize("failure", ["it dies under way", "it is full", "it ends early"])
def test_outstanding_bytes_return_to_zero_after_success_or_failure(failure: str) -> None:
    """Requested bytes are counted during a pull. Afterwards, all counters are zero, including the failed replica's."""
    cluster = FakeCluster()
    most: Counter[str] = Counter()
    with client_of(cluster, behaviors := {}) as client:
        model = large_model(client)
        replicas = client._replicas

        def noted(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
            for address in cluster.addresses.values():
                most[address] = max(most[address], replicas.outstanding(address))
            yield from frames

        behaviors.update({1: noted, 2: FAILURES[failure], 3: noted})
        assert_initial_weights(model, model.pull())
        assert most[cluster.addresses[1]] >= PIECE_BLOCKS * 4096, "node 1 must have had at least one piece pending"
        assert [replicas.outstanding(address) for address in cluster.addresses.values()] == [0, 0, 0]


def test_retry_after_from_busy_servers_applies_to_the_next_pull() -> None:
    """All servers respond with BUSY and a long retry delay. A second pull sends no request."""
    cluster = FakeCluster()
    behaviors: dict[int, Any] = dict.fromkeys((1, 2, 3), reject(Reason.BUSY, retry_after_ms=60_000))
    with client_of(cluster) as client:
        model = large_model(client)
    with client_of(cluster, behaviors) as client:
        model = client.model("large")
        for asked in (True, False):
            cluster.pulls.clear()
            with pytest.raises(errors.ParameterServerError):
                model.pull(timeout=0.1)
            assert bool(cluster.pulls) is asked


@pytest.mark.parametrize("most", [3, 6, 64])
def test_pieces_are_pulled_concurrently_up_to_the_limit(most: int, monkeypatch: Any) -> None:
    """A pull has 15 pieces. The peak number of concurrent requests is 15 or PIECES_MAX, whichever is smaller."""
    import asyncio

    monkeypatch.setattr(puller, "PIECES_MAX", most)
    now, seen = Counter[int](), Counter[int]()

    class Counting(FaultyNetwork):
        async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
            now[0] += 1
            seen[0] = max(seen[0], now[0])
            try:
                await asyncio.sleep(0.005)
                async for frame in super().pull(address, request, timeout_s):
                    yield frame
            finally:
                now[0] -= 1

    cluster = FakeCluster()
    network: Any = lambda: Counting(cluster, {})  # noqa: E731
    with connect(list(cluster.addresses.values()), network=network, timeout=5.0) as client:
        model = large_model(client)
        seen.clear()
        assert_initial_weights(model, model.pull())
    pieces = 60 // PIECE_BLOCKS
    assert seen[0] == min(most, pieces)


@pytest.mark.parametrize(
    ("wrong", "pattern"),
    [({"version": 7}, "block 0 at version 7"), ({"block": 59}, "block 59, which was not asked for")],
)
def test_wrong_block_or_version_raises_protocol_error(wrong: dict[str, int], pattern: str) -> None:
    """Every replica mislabels block 0. The error names the unexpected block or version."""
    cluster = FakeCluster()
    behaviors: dict[int, Any] = {}

    def sends(frames: list[BlockFrame]) -> Iterator[BlockFrame]:
        for frame in frames:
            yield replace(frame, **wrong) if frame.block == 0 else frame  # type: ignore[arg-type]

    with client_of(cluster, behaviors) as client:
        model = large_model(client)
        behaviors.update(dict.fromkeys((1, 2, 3), sends))
        with pytest.raises(errors.ProtocolError, match=pattern):
            model.pull(version=0)


def test_push_pull_needs_no_separate_pull_request() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.pulls.clear()
        model.push_pull(gradients(0)).result()
        assert not cluster.pulls


def test_zones_are_learned_and_cleared_with_cluster_descriptions() -> None:
    """A description sets the responding node's zone. A zone is cleared when the node changes its address or stops
    reporting one.
    """
    from paramserver.worker.cluster.discovery import Cluster

    described = pb.ClusterDescription(cluster=CLUSTER, node=2, zone="west")
    for node in (1, 2):
        described.nodes.add(node=node, address=f"h:{node}")
    cluster = Cluster(CLUSTER, {}, {})
    assert cluster.learn(described)
    assert cluster.zones == {"h:2": "west"}
    cluster.set_zone("h:1", "east")
    described.nodes[0].address = "h:9"
    described.zone = ""
    assert cluster.learn(described)
    assert cluster.zones == {}, "node 1 moved, and node 2 no longer has a zone"


# --- versions that are kept for a save


def test_pinned_pull_retries_until_a_replica_has_the_optimizer_state() -> None:
    """A pin keeps a version for saving. Replicas that have not seen it omit the optimizer's scalars, so the pull
    retries.
    """
    cluster = FakeCluster()
    asked: Counter[int] = Counter()

    def pinned(node: int, frames: list[BlockFrame]) -> Iterator[BlockFrame]:
        asked[node] += 1
        late = asked[node] < 3
        return iter(frames if late else [replace(frame, scalars=(0.9, 0.999)) for frame in frames])

    with client_of(cluster, {node: partial(pinned, node) for node in (1, 2, 3)}) as client:
        engine = large_model(client)._engine
        target = np.zeros(ELEMENTS, np.float32)
        want = puller.PullTarget(version=0, pinned=True, numbers=2)
        got = client._calls.result(client._calls.start(engine.reader.puller.pull(want, target), 20, "pull"))
        assert {state.scalars for state in got.values()} == {(0.9, 0.999)}
        assert np.array_equal(target, np.arange(ELEMENTS, dtype=np.float32))
        assert sum(asked.values()) > 3
