"""Pulls of published weights over data connections (lanes), including broken lanes and slow readers."""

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
from paramserver.server.catalogue.publishing.holds import HOLD_MS
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.pull import blocks
from paramserver.worker.transport.lane_pull_client import PullLane
from tests.process.small import SMALL

ELEMENTS = 5_000_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, folder=tmp_path_factory.mktemp("pull_lanes"), options=SMALL) as running:
        running.await_leaders(range(2))
        yield running


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the timeouts so that a brief server stall does not close a lane."""
    monkeypatch.setattr("paramserver.worker.transport.lane_ports.CONNECT_S", 30.0)
    monkeypatch.setattr("paramserver.worker.pull.puller.SILENCE_S", 30.0)


def published(cluster: Cluster, name: str, version: int = 1, elements: int = ELEMENTS) -> npt.NDArray[np.float32]:
    weights = np.random.default_rng(version).standard_normal(elements, dtype=np.float32)
    with paramserver.connect(cluster.endpoints) as client, paramserver.Publisher(client, name) as publisher:
        publisher.publish({"w": weights}, version=version)
    return weights


def pulled(cluster: Cluster, name: str) -> npt.NDArray[np.float32]:
    with paramserver.connect(cluster.endpoints) as client:
        weights: npt.NDArray[np.float32] = paramserver.Subscriber(client, name).pull(timeout=100)["w"]
        return weights


def test_pulls_reuse_lanes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """One client pulls four times. It completes more transfers than it opens lanes."""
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
def test_lane_broken_mid_block_does_not_fail_pull(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, cuts: float
) -> None:
    """Lanes break halfway through a block, and the weights still arrive. If all break, the client uses gRPC."""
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


def test_stalled_reader_does_not_block_others(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """One reader stalls in the middle of a block. Other clients still publish and pull a new version."""
    published(cluster, "still")
    stalled, resume, real = threading.Event(), threading.Event(), Lane._fill
    reader = threading.Thread(target=lambda: results.append(pulled(cluster, "still")))
    results: list[npt.NDArray[np.float32]] = []

    def fill(lane: Lane, into: memoryview, *, idle: bool = False) -> bool:
        if len(into) > 1 << 20 and not resume.is_set():
            stalled.set()
            resume.wait()
        return real(lane, into, idle=idle)

    monkeypatch.setattr(Lane, "_fill", fill)
    reader.start()
    stalled.wait()
    try:
        newer = published(cluster, "still", 2)
        with paramserver.connect(cluster.endpoints, transport="grpc") as client:
            assert np.array_equal(paramserver.Subscriber(client, "still").pull(min_version=2)["w"], newer)
    finally:
        resume.set()
        reader.join()
    assert results[0].size == ELEMENTS


def test_unreachable_lane_port_falls_back_to_grpc(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every attempt to open a data connection (lane) fails. The subscriber still receives the published weights."""
    weights = published(cluster, "shut")

    def fail_to_connect(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        raise ConnectionRefusedError("refused")

    monkeypatch.setattr(lanes, "connect", fail_to_connect)
    assert np.array_equal(pulled(cluster, "shut"), weights)


def test_timeout_error_reports_repeatedly_corrupt_block(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every checksum fails. The pull retries until its deadline, and the error names the corrupt block."""
    published(cluster, "damaged", elements=300_000)  # Just large enough for a lane, so that retries are cheap.
    monkeypatch.setattr(blocks, "crc32c", lambda payload: -1)
    with paramserver.connect(cluster.endpoints) as client:
        with pytest.raises(paramserver.errors.DeadlineExceeded, match=r"group 1: block .* arrived corrupted"):
            paramserver.Subscriber(client, "damaged").pull(timeout=5)


def test_slow_reader_downloads_full_version_only_once(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Seven versions are published during a slow full download. The reader returns the version that it started on.

    If its deltas expired meanwhile, the reader would start over for as long as the trainer published.
    """
    weights, real, full_downloads = np.zeros(1 << 19, np.float32), VersionCache.whole, []
    with (
        paramserver.connect(cluster.endpoints) as client,
        paramserver.Publisher(client, "busy", keep=1, keep_deltas=2) as publisher,
    ):

        def publish(versions: range) -> None:
            for version in versions:
                weights[version] = 1
                publisher.publish({"w": weights}, version=version)

        def slowly(held: VersionCache, flat: npt.NDArray[np.float32], size: int, named: bytes) -> None:
            full_downloads.append(named)
            if len(full_downloads) == 1:
                time.sleep(HOLD_MS / 1000)  # The servers keep a requested version for this long.
                publish(range(3, 10))
            real(held, flat, size, named)

        publish(range(1, 3))
        monkeypatch.setattr(VersionCache, "whole", slowly)
        received = pulled(cluster, "busy")
    assert (list(np.flatnonzero(received)), len(full_downloads)) == ([1, 2], 1)
