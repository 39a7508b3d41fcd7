"""Monitoring a real cluster: metrics, HTTP probes, the dashboard and the exit codes of `paramserver health`."""

from __future__ import annotations

import json
import re
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import PARAMSERVER, Cluster
from tests.process.metrics_helpers import get, samples
from tests.process.raw_client import STEADY, caught_up
from tests.process.small import SMALL
from tests.process.training import MODEL, RANKS, Training

STEPS = 10


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # Keep the leaders in place, because the metrics would count a resent step twice.
    with Cluster(3, options=replace(SMALL, flags=(*SMALL.flags, *STEADY), metrics=True)) as running:
        caught_up(running)
        Training(running, STEPS)
        running.await_workers(100)
        caught_up(running)
        yield running


def await_readiness(cluster: Cluster, status: int, text: str) -> None:
    """Poll node 1's /readyz until it matches. One attempt can fail, as the node waits only a second for its peers."""

    def matches() -> bool:
        actual_status, body = get(cluster, 1, "/readyz")
        return actual_status == status and bool(re.search(text, body))

    cluster.wait_for(matches, f"/readyz to return {status} {text!r}", 60, poll_s=0.2)


def await_state(cluster: Cluster, node: int, states: list[str]) -> Any:
    """Poll /state until the nodes have the given states. A briefly stalled node can appear as silent."""

    def shown() -> Any:
        status, text = get(cluster, node, "/state")
        assert status == 200
        state = json.loads(text)
        return state if [listed["state"] for listed in state["nodes"]] == states else None

    return cluster.wait_for(shown, f"nodes to be shown as {states}", poll_s=0.2)


def test_metrics_report_training_and_cluster_state(cluster: Cluster) -> None:
    """After ten steps, the nodes export step counts, traffic, stragglers, disk use and one leader per group."""
    nodes = [samples(cluster, node) for node in cluster.addresses]

    def total(name: str, **labels: str) -> float:
        wanted = set(labels.items())
        values = [
            value for node in nodes for (metric, has), value in node.items() if metric == name and wanted <= set(has)
        ]
        assert values, f"no node exports {name} with labels {labels}"
        return sum(values)

    for node_samples in nodes:
        assert node_samples["paramserver_model_steps_total", (("model", MODEL),)] == STEPS
        assert node_samples["paramserver_cluster_nodes", ()] == 3
        assert node_samples["paramserver_disk_free_bytes", ()] > 0
        assert node_samples["paramserver_log_size_bytes", ()] > 0
        assert node_samples["paramserver_loop_lag_seconds_bucket", (("le", "+Inf"),)] > 0
    assert total("paramserver_model_transferred_bytes_total", model=MODEL, direction="pushed") > 0
    assert total("paramserver_model_transferred_bytes_total", model=MODEL, direction="returned") > 0
    assert total("paramserver_rank_last_total", model=MODEL) == STEPS, "exactly one rank arrives last in each step"
    assert all(total("paramserver_rank_late_seconds_total", rank=str(rank)) >= 0 for rank in range(RANKS))
    assert total("paramserver_commit_duration_seconds_count") >= STEPS
    assert [total("paramserver_group_leading", group=str(group)) for group in range(4)] == [1, 1, 1, 1]
    assert total("paramserver_group_leader_changes_total") >= 4
    assert total("paramserver_replica_lag_entries") >= 0


def test_healthy_node_passes_liveness_and_readiness_probes(cluster: Cluster) -> None:
    assert get(cluster, 1, "/healthz") == (200, "alive\n")
    await_readiness(cluster, 200, "^ready\n$")
    assert get(cluster, 1, "/healthz", "HEAD") == (200, "")


def test_dashboard_shows_nodes_groups_models_and_elections(cluster: Cluster) -> None:
    """`/` serves the HTML page, and `/state` describes the trained cluster."""
    status, page = get(cluster, 2, "/")
    assert (status, page.startswith("<!doctype html>")) == (200, True)
    state = await_state(cluster, 2, ["", "", ""])
    assert [node["node"] for node in state["nodes"]] == [1, 2, 3]
    assert [bool(group["leader"]) for group in state["groups"]] == [True] * 4
    (model,) = state["models"]
    assert (model["name"], model["steps"], model["ranks"]) == (MODEL, STEPS, RANKS)

    def has_election() -> bool:  # Nodes record their events only once per second.
        events = json.loads(get(cluster, 2, "/state")[1])["incidents"]
        return any(event["text"].endswith("leads group 1") for event in events)

    cluster.wait_for(has_election, "the page to show the election in group 1", poll_s=0.2)


def test_dashboard_combines_published_parts_and_fragments(cluster: Cluster) -> None:
    """Weights in two parts and a run with two fragments each appear as one entry, with their combined size."""
    with paramserver.connect(cluster.endpoints, timeout=60) as client:

        def publish(part: int) -> None:
            with paramserver.Publisher(client, "sharded", part=(part, 2)) as publisher:
                publisher.publish({f"w{part}": np.ones(1000, np.float32)}, version=7)

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(publish, range(2)))
        for name, tensor in (("run.0", "a"), ("run.1", "b"), ("sweep.0", "a"), ("sweep.1", "a")):
            weights = {tensor: np.ones(10, np.float32)}
            model = client.model(
                name, weights, optimizer=paramserver.sgd(1.0), mode=paramserver.rounds(), initial=weights
            )
            if name.startswith("run"):
                model.join()

        def shown() -> Any:
            models = {listed["name"]: listed for listed in json.loads(get(cluster, 1, "/state")[1])["models"]}
            return models if "sweep.1" in models and models["sweep.1"]["workers"] is not None else None

        models = cluster.wait_for(shown, "the page to show the last model", poll_s=0.2)
    assert set(models) == {MODEL, "sharded", "run", "sweep.0", "sweep.1"}
    assert [models["run"][key] for key in ("mode", "fragments", "workers", "parameters")] == ["rounds", 2, 1, 20]
    assert list(models).index("run") < list(models).index("sweep.1"), "active models come first"
    (version,) = models["sharded"]["versions"]
    assert (version["version"], models["sharded"]["parameters"]) == (7, None)
    assert 8000 <= version["bytes"] < 9000, "the size must include both parts and their headers"


def test_node_waiting_for_peers_is_alive_but_not_ready() -> None:
    """Only one of three servers starts. /healthz returns 200, and /readyz returns 503 with the reason."""
    waiting = Cluster(3, options=replace(SMALL, metrics=True))
    try:
        waiting.start_server(1, wait=False)
        waiting.wait_for(lambda: responds(waiting, 1), "node 1 to respond")
        assert get(waiting, 1, "/healthz") == (200, "alive\n")
        await_readiness(waiting, 503, "^node 1 is starting: it waits for the other members\n$")
        await_state(waiting, 1, ["", "silent", "silent"])
    finally:
        waiting.close()


def responds(cluster: Cluster, node: int) -> bool:
    try:
        return get(cluster, node, "/healthz")[0] == 200
    except ConnectionError:
        return False


def test_bad_http_requests_are_rejected(cluster: Cluster) -> None:
    """Wrong methods, unknown paths and malformed requests get 4xx, and so does a foreign Host or Origin."""
    assert get(cluster, 1, "/metrics", "POST")[0] == 405
    assert get(cluster, 1, "/nowhere") == (404, "unknown path; the paths are /, /state, /metrics, /healthz, /readyz\n")
    host, _, port = cluster.metrics_addresses[1].rpartition(":")
    assert get(cluster, 1, "/../../etc/passwd")[0] == 404
    for path in ("/", "/state", "/metrics", "/healthz"):
        assert get(cluster, 1, path, Host="else.where.example")[0] == 403
        assert get(cluster, 1, path, Origin="https://else.where.example")[0] == 403
    for nonsense in (b"\x16\x03\x01\r\n\r\n", b"GET /" + b"x" * 40_000):
        with socket.create_connection((host, int(port)), timeout=20) as connection:
            connection.sendall(nonsense)
            assert connection.recv(12) == b"HTTP/1.1 400"


def health(cluster: Cluster, *flags: str) -> tuple[int, str]:
    command = [*PARAMSERVER, "health", "--servers", cluster.endpoints, "--timeout", "30", *flags]
    result = subprocess.run(command, capture_output=True, text=True)
    return result.returncode, result.stdout


def test_health_and_readiness_follow_the_quorum(cluster: Cluster) -> None:
    """The servers are killed one by one, and `health` exits with 0, 1 and then 69. Readiness requires a quorum.

    This test must run last, because it stops the shared cluster.
    """
    code, output = health(cluster, "--wait", "60")
    assert (code, output.count("served by node")) == (0, 4)
    assert health(cluster, "--strict", "--wait", "60")[0] == 0
    cluster.kill(3)
    await_readiness(cluster, 200, "^ready\n$")
    cluster.wait_for(lambda: "node 3 is disconnected" in get(cluster, 1, "/state")[1], "the page to report node 3")
    await_state(cluster, 1, ["", "", "silent"])
    code, output = health(cluster, "--wait", "60")
    assert (code, "no response from" in output) == (0, True), output
    assert health(cluster, "--strict", "--quiet") == (1, "")
    cluster.kill(2)
    await_readiness(cluster, 503, r"group \d has no active leader")
    assert get(cluster, 1, "/healthz") == (200, "alive\n")
    assert health(cluster, "--quiet") == (1, "")
    cluster.kill(1)
    assert health(cluster, "--quiet") == (69, "")
