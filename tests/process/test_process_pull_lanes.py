"""Published weights on lanes of a real server: the same bits, however a lane ends, and whoever does not read."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pytest

import paramserver
from paramserver.lab.cluster import Cluster
from paramserver.net import lanes
from paramserver.net.lanes import Lane, LaneBroken, LaneOffer
from paramserver.server.catalogue.leader import HOLD_MS
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.pull import blocks
from paramserver.worker.transport.pull_lanes import PullLane
from tests.process.small import SMALL

ELEMENTS = 5_000_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, folder=tmp_path_factory.mktemp("pull_lanes"), options=SMALL) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No lane is given up because the server stood still for a second."""
    monkeypatch.setattr("paramserver.worker.transport.lanes.CONNECT_S", 30.0)
    monkeypatch.setattr("paramserver.worker.pull.puller.SILENCE_S", 30.0)


def published(cluster: Cluster, name: str, version: int = 1, elements: int = ELEMENTS) -> npt.NDArray[np.float32]:
    weights = np.random.default_rng(version).standard_normal(elements, dtype=np.float32)
    with paramserver.connect(cluster.endpoints) as client, paramserver.Publisher(client, name) as publisher:
        publisher.publish({"w": weights}, version=version)
    return weights


def pulled(cluster: Cluster, name: str) -> npt.NDArray[np.float32]:
    with paramserver.connect(cluster.endpoints) as client:
        found: npt.NDArray[np.float32] = paramserver.Subscriber(client, name).pull(timeout=100)["w"]
        return found


def test_versions_come_on_lanes_that_are_used_again(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    opened, used = [], []
    real_connect, real_next = lanes.connect, PullLane.next

    def connect(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        opened.append(offer.key)
        return real_connect(host, offer, timeout_s=timeout_s)

    async def following(lane: PullLane) -> object:
        frame = await real_next(lane)
        if frame is None:
            used.append(lane.key)
        return frame

    first = published(cluster, "policy")
    monkeypatch.setattr(lanes, "connect", connect)
    monkeypatch.setattr(PullLane, "next", following)
    with paramserver.connect(cluster.endpoints) as client:
        for _ in range(4):
            assert np.array_equal(paramserver.Subscriber(client, "policy").pull()["w"], first)
    assert set(used) <= set(opened)
    assert len(used) > len(opened) > 0


@pytest.mark.parametrize("cuts", [2, math.inf])
def test_a_lane_cut_in_the_middle_of_a_block_costs_no_pull(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, cuts: float
) -> None:
    """Where every lane is cut, blocks come over gRPC."""
    weights = published(cluster, f"cut_{cuts}")
    cut, real = [], Lane._fill

    def fill(lane: Lane, into: memoryview, *, idle: bool = False) -> bool:
        if len(into) > 1 << 20 and len(cut) < cuts:
            cut.append(lane)
            real(lane, into[: len(into) // 2])
            lane.end()
            raise LaneBroken("cut")
        return real(lane, into, idle=idle)

    monkeypatch.setattr(Lane, "_fill", fill)
    assert np.array_equal(pulled(cluster, f"cut_{cuts}"), weights)
    assert len(cut) >= 2


def test_a_reader_that_stands_still_holds_up_nobody(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    published(cluster, "still")
    stands, goes_on, real = threading.Event(), threading.Event(), Lane._fill
    reader = threading.Thread(target=lambda: found.append(pulled(cluster, "still")))
    found: list[npt.NDArray[np.float32]] = []

    def fill(lane: Lane, into: memoryview, *, idle: bool = False) -> bool:
        if len(into) > 1 << 20 and not goes_on.is_set():
            stands.set()
            goes_on.wait()
        return real(lane, into, idle=idle)

    monkeypatch.setattr(Lane, "_fill", fill)
    reader.start()
    stands.wait()
    try:
        newer = published(cluster, "still", 2)
        with paramserver.connect(cluster.endpoints, transport="grpc") as client:
            assert np.array_equal(paramserver.Subscriber(client, "still").pull(min_version=2)["w"], newer)
    finally:
        goes_on.set()
        reader.join()
    assert found[0].size == ELEMENTS


def test_where_the_way_is_shut_versions_come_over_grpc(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = published(cluster, "shut")

    def shut(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        raise ConnectionRefusedError("refused")

    monkeypatch.setattr(lanes, "connect", shut)
    assert np.array_equal(pulled(cluster, "shut"), weights)


def test_blocks_that_always_arrive_damaged_are_named_at_the_deadline(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    published(cluster, "damaged", elements=300_000)  # just enough for a lane: it is pulled again and again
    monkeypatch.setattr(blocks, "crc32c", lambda payload: -1)
    with paramserver.connect(cluster.endpoints) as client:
        with pytest.raises(paramserver.errors.DeadlineExceeded, match=r"group 1: block .* arrived corrupted"):
            paramserver.Subscriber(client, "damaged").pull(timeout=5)


def test_a_reader_that_needs_many_versions_time_for_the_whole_reads_it_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The deltas from there were gone by then, so it began anew, for as long as the trainer published."""
    weights, real, wholes = np.zeros(1 << 19, np.float32), VersionCache.whole, []
    with (
        paramserver.connect(cluster.endpoints) as client,
        paramserver.Publisher(client, "busy", keep=1, keep_deltas=2) as publisher,
    ):

        def publish(versions: range) -> None:
            for version in versions:
                weights[version] = 1
                publisher.publish({"w": weights}, version=version)

        def slowly(held: VersionCache, flat: npt.NDArray[np.float32], size: int, named: bytes) -> None:
            wholes.append(named)
            if len(wholes) == 1:
                time.sleep(HOLD_MS / 1000)  # so long the servers keep what was newest when a reader asked
                publish(range(3, 10))
            real(held, flat, size, named)

        publish(range(1, 3))
        monkeypatch.setattr(VersionCache, "whole", slowly)
        found = pulled(cluster, "busy")
    assert (list(np.flatnonzero(found)), len(wholes)) == ([1, 2], 1)
