"""Commands detect servers that belong to a different cluster."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

import paramserver
from paramserver.admin import requests, status
from paramserver.admin.requests import Admin, RequestRejected
from paramserver.lab.cluster import PARAMSERVER, Cluster
from tests.process.small import SMALL

A, B = "first", "second"


@pytest.fixture(scope="module")
def clusters() -> Iterator[dict[str, Cluster]]:
    with Cluster(2, options=SMALL) as first, Cluster(1, options=SMALL) as second:
        first.await_leaders(range(3))
        yield {A: first, B: second}


def command(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*PARAMSERVER, *args], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("args", ["status", "model delete m", "node remove 1", "group show 1"])
@pytest.mark.rotating(2)
def test_server_list_spanning_two_clusters_is_rejected(clusters: dict[str, Cluster], args: str) -> None:
    """`--servers` lists one server from each cluster. The command exits with 2 and prints both cluster IDs."""
    first, second = clusters[A].addresses[1], clusters[B].addresses[1]
    result = command(*args.split(), "--servers", f"{first},{second}", "--timeout", "30")
    assert result.returncode == 2, result.stderr
    assert result.stdout == ""
    printed = dict(part.split(" to ") for part in result.stderr.splitlines()[0].partition("clusters: ")[2].split(", "))
    responses = status.reached(status.ask_all((first, second), timeout_s=60))
    assert {node.address: node.cluster[:12] for node in responses} == printed
    assert len(set(printed.values())) == 2


def test_slow_server_of_another_cluster_is_detected(clusters: dict[str, Cluster]) -> None:
    """The foreign server responds after 1.5 s, as over a high-latency link. The admin client still rejects the list."""
    admin = Admin([clusters[A].addresses[1], clusters[B].addresses[1]], timeout_s=30)
    answering = threading.Timer(1.5, clusters[B].resume, [1])
    clusters[B].pause(1)
    answering.start()
    try:
        with pytest.raises(RequestRejected, match="clusters"):
            admin._open_session()
    finally:
        answering.join()


def test_a_server_of_another_cluster_is_not_added(clusters: dict[str, Cluster]) -> None:
    foreign = clusters[B].addresses[1]
    result = command("node", "add", f"9={foreign}", "--servers", clusters[A].endpoints, "--timeout", "20")
    assert result.returncode == 3
    assert f"the server at {foreign} belongs to cluster" in result.stderr


def test_joining_server_is_not_mistaken_for_another_cluster(clusters: dict[str, Cluster]) -> None:
    """A server that awaits admission has the cluster's ID but no known data directory. A client may still list it."""
    waiting = clusters[A].join(3)
    try:
        with paramserver.connect(f"{waiting},{clusters[A].addresses[1]}") as client:
            assert client.models() == []
    finally:
        clusters[A].retire(3)


def test_node_whose_address_another_cluster_took_is_unreachable(clusters: dict[str, Cluster]) -> None:
    """A foreign server starts at dead node 2's address. `status` shows node 1 and explains why node 2 is
    unreachable. With both addresses, neither cluster has most of the hosts, so the command names both.
    """
    first = clusters[A]
    lost = first.addresses[2]
    first.kill(2)
    members = ["--members", f"1={lost}", "--data-dir", str(first.folder / "other"), *SMALL.flags]
    other = first.start_child("other", [sys.executable, "-m", "paramserver", "server", "--node", "1", *members])
    try:
        other.await_line("ready", 30)
        assert "different clusters" in command("status", "--timeout", "10", "--servers", first.endpoints).stderr
        done = command("status", "--json", "--timeout", "10", "--servers", first.addresses[1])
        shown = json.loads(done.stdout)
        assert [node["address"] for node in shown["nodes"]] == [first.addresses[1]]
        (missed,) = shown["unreachable"]
        assert (missed["node"], missed["address"]) == (2, lost)
        assert f"the server at {lost} belongs to cluster" in missed["cause"]
    finally:
        other.kill()
        first.start_server(2)


def test_different_clusters_are_detected_after_late_start(
    clusters: dict[str, Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first identity check gets no response, as when servers are still starting. A later check rejects the list."""
    monkeypatch.setattr(requests, "cluster_of", lambda *_, **__: monkeypatch.undo())  # The first check gets nothing.
    with pytest.raises(RequestRejected, match="the servers belong to different clusters"):
        Admin([clusters[A].addresses[1], clusters[B].addresses[1]]).members()
