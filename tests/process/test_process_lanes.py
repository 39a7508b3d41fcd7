"""Pushes over data connections (lanes) on a real server: results, recovery from faults and authentication."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.admin import status
from paramserver.lab.cluster import Cluster
from paramserver.lab.lines import SocketFolder
from paramserver.lab.links.control import Links
from paramserver.net import lanes
from paramserver.net.lanes import Lane, LaneOffer
from paramserver.worker.transport.push_lane import _CountingSocket
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ELEMENTS = 1_500_000
STEPS = 3


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, folder=tmp_path_factory.mktemp("lanes"), options=SMALL) as running:
        running.await_leaders(range(2))
        yield running


def gauge(cluster: Cluster, name: str) -> float:
    response = status.ask(cluster.addresses[1], timeout_s=PATIENT_S)
    assert isinstance(response, status.NodeReport)
    return {**response.counters, **response.gauges}.get(name, 0)


def trained(
    cluster: Cluster, name: str, transport: str | None = None, steps: int = STEPS, *, on_lanes: bool = True
) -> bytes:
    """Train a new model and return its final weights as bytes."""
    with paramserver.connect(cluster.endpoints, transport=transport, timeout=PATIENT_S) as client:
        zeros = {"w": np.zeros(ELEMENTS, np.float32)}
        model = client.model(name, {"w": (ELEMENTS,)}, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=zeros)
        rng = np.random.default_rng(1)
        for _ in range(steps):
            weights = model.push_pull({"w": rng.standard_normal(ELEMENTS, dtype=np.float32)}).result()
        if on_lanes and transport != "grpc":
            assert gauge(cluster, "lanes") >= 1
        return weights["w"].tobytes()


def test_lanes_and_grpc_give_bit_identical_weights(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same training runs over lanes and over gRPC, which is selected by argument and by environment variable."""
    expected = trained(cluster, "over_lanes")
    monkeypatch.delattr(lanes, "connect")
    assert trained(cluster, "over_grpc", "grpc") == expected
    monkeypatch.setenv("PARAMSERVER_TRANSPORT", "grpc")
    assert trained(cluster, "by_environment", on_lanes=False) == expected


@pytest.mark.parametrize("cuts", [2, math.inf])
def test_lane_broken_mid_block_loses_no_step(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, cuts: float
) -> None:
    """Lanes break halfway through a block, and the result is unchanged. If all break, the client falls back to gRPC."""
    expected = trained(cluster, f"whole_{cuts}")
    cut, real = [], _CountingSocket.sendmsg

    def send(lane: _CountingSocket, buffers: list[memoryview], *more: Any) -> int:
        if len(cut) < cuts and len(buffers) > 1 and lane not in cut:
            cut.append(lane)
            lane.sendall(bytes(buffers[0]) + bytes(buffers[1][: len(buffers[1]) // 2]))
            lane.shutdown(socket.SHUT_RDWR)
        return real(lane, buffers, *more)

    monkeypatch.setattr(_CountingSocket, "sendmsg", send)
    assert trained(cluster, f"cut_{cuts}", on_lanes=cuts == 2) == expected
    assert len(cut) >= 2
    assert caplog.text.count("go over gRPC") == (cuts != 2)


CLIENT, LANE = 1, 2
DISTURBANCES: dict[str, Callable[[Links], None]] = {
    "nothing arrives": lambda links: links.between(CLIENT, LANE).cut("drop"),
    "no answer arrives": lambda links: links.between(LANE, CLIENT).cut("drop"),
    "bytes are lost": lambda links: links.between(CLIENT, LANE).cut("black_hole"),
    "the connection is reset": lambda links: links.between(LANE, CLIENT).cut("reset"),
    "it trickles": lambda links: links.both(CLIENT, LANE).rate_limit(100_000),
}


def test_lane_faults_leave_weights_bit_identical(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A proxy drops, resets and throttles the lane while the gRPC call stays healthy. The result is unchanged."""
    expected = trained(cluster, "undisturbed", steps=len(DISTURBANCES) + 1)
    port, real = used_offer(cluster, monkeypatch).port, lanes.connect
    links = Links(
        {CLIENT: "127.0.0.1:1", LANE: f"127.0.0.1:{port}"}, sockets=SocketFolder(tmp_path), start=cluster.start_child
    )
    links.start()
    proxy_port = int(links.dial(CLIENT)[f"127.0.0.1:{port}"].rpartition(":")[2])

    def detour(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        return real(host, LaneOffer(proxy_port, offer.key), timeout_s=timeout_s)

    monkeypatch.setattr(lanes, "connect", detour)
    monkeypatch.setattr("paramserver.worker.transport.lane_ports.BREAKS_MAX", math.inf)  # Each fault must meet a lane.
    try:
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            zeros = {"w": np.zeros(ELEMENTS, np.float32)}
            model = client.model(
                "disturbed", {"w": (ELEMENTS,)}, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=zeros
            )
            rng = np.random.default_rng(1)
            for fault in (None, *DISTURBANCES.values()):
                if fault is not None:
                    fault(links)
                step = model.push_pull({"w": rng.standard_normal(ELEMENTS, dtype=np.float32)})
                with contextlib.suppress(paramserver.errors.DeadlineExceeded):
                    step.result(timeout=0.3)
                links.heal()
                weights = step.result()
        assert weights["w"].tobytes() == expected
        assert links.counts()[CLIENT, LANE].opened > 1
    finally:
        links.close()


def test_unreachable_lane_port_falls_back_to_grpc_with_one_warning(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Every lane connection fails. Two models still train, and a single warning mentions `--lane-listen`."""

    def fail_to_connect(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        raise ConnectionRefusedError("refused")

    monkeypatch.setattr(lanes, "connect", fail_to_connect)
    with caplog.at_level(logging.WARNING):
        trained(cluster, "shut", "grpc", steps=1)
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            zeros = {"w": np.zeros(10, np.float32)}
            for name in ("first", "second"):
                model = client.model(name, {"w": (10,)}, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=zeros)
                assert model.push_pull({"w": np.ones(10, np.float32)}).result()["w"][0] == -1
    fallback_warnings = [record.message for record in caplog.records if "go over gRPC" in record.message]
    assert len(fallback_warnings) == 1
    assert "--lane-listen" in fallback_warnings[0]


def used_offer(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> LaneOffer:
    """Train one step and return a lane offer whose key the client has already used."""
    offers: list[LaneOffer] = []
    real = lanes.connect

    def noted(host: str, offer: LaneOffer, *, timeout_s: float, certificates: None = None) -> Lane:
        offers.append(offer)
        return real(host, offer, timeout_s=timeout_s)

    monkeypatch.setattr(lanes, "connect", noted)
    trained(cluster, f"offered_{os.urandom(4).hex()}", steps=1)
    return offers[0]


def test_only_a_fresh_key_opens_a_lane(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server rejects and counts a used key, two wrong keys and three malformed handshakes."""
    used = used_offer(cluster, monkeypatch)
    monkeypatch.undo()
    before = gauge(cluster, "lanes_refused")
    for key in (used.key, os.urandom(16), bytes(16)):
        with pytest.raises(OSError):
            lanes.connect("127.0.0.1", LaneOffer(used.port, key), timeout_s=PATIENT_S)
    for data in (b"GET / HTTP/1.1\r\n\r\n" * 3, os.urandom(4096), b"PSLANE1>"[:3] + b"x" * 40):
        with socket.create_connection(("127.0.0.1", used.port), PATIENT_S) as stranger:
            stranger.sendall(data)
            try:
                assert stranger.recv(100) == b""
            except ConnectionResetError:
                pass
    assert gauge(cluster, "lanes_refused") == before + 6


def test_idle_connections_do_not_block_lanes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lane port receives 1,000 connections that send nothing. A client still trains over lanes."""
    used = used_offer(cluster, monkeypatch)
    monkeypatch.undo()
    silent = []
    try:
        for _ in range(1000):
            silent.append(socket.create_connection(("127.0.0.1", used.port), PATIENT_S))
            if len(silent) > 200:
                silent.pop(0).close()
        trained(cluster, "beside_silence", steps=2)
        assert gauge(cluster, "lanes_refused") > 100
    finally:
        for connection in silent:
            connection.close()
