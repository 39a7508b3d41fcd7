"""Leaders are spread over the nodes and return automatically to a restarted node (C6 planned-transfer)."""

import contextlib
import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from paramserver.admin import status
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.training import PATIENT_S

NODES = 4
SPREAD = {0: 1, 1: 1, 2: 2, 3: 3, 4: 4}
"""The expected leader of each group, which is its first voter. Each node leads one data group."""
QUICK = ServerOptions(
    flags=("--segment-bytes", str(1 << 20), "--prefer-after-ms", "300", "--election-timeout-ms", "3000")
)
"""Leadership returns quickly, but a briefly slow disk causes no election."""


def leaders(cluster: Cluster) -> dict[int, int]:
    return status.leaders(cluster.statuses())


def status_output(cluster: Cluster, *flags: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as stdout:
        assert entry.run(["status", "--servers", cluster.endpoints, f"--timeout={PATIENT_S}", *flags]) == 0
    return stdout.getvalue()


def leader_rows(text: str) -> set[tuple[str, str]]:
    """Return the (group, node) pair of each leader row in the status table."""
    rows = [line.split() for line in text.splitlines()]
    return {(row[0], row[1]) for row in rows if len(row) > 4 and row[2] == "leader"}


def status_if(cluster: Cluster, wanted: Callable[[dict[str, int]], bool]) -> dict[str, Any] | None:
    """Return the JSON status if its leaders satisfy `wanted`, or else None."""
    report = json.loads(status_output(cluster, "--json"))
    return report if wanted(report["leaders"]) else None


def test_leaders_are_spread_and_return_to_restarted_node(tmp_path: Path) -> None:
    """Node 2 is killed and restarted. Group 2's leadership moves away and back, and `status` shows both changes."""
    with Cluster(NODES, folder=tmp_path, options=QUICK) as cluster:
        cluster.wait_for(lambda: leaders(cluster) == SPREAD, "leaders on all nodes")
        cluster.kill(2)
        cluster.wait_for(lambda: leaders(cluster).get(2) in (3, 4), "another leader of group 2")
        # Poll, because leadership may still move between the two remaining replicas.
        report = cluster.wait_for(lambda: status_if(cluster, lambda led: led.get("2") in (3, 4)), "a new leader")
        assert [node["address"] for node in report["unreachable"]] == [cluster.addresses[2]]
        cluster.start_server(2)
        cluster.wait_for(lambda: leaders(cluster) == SPREAD, "the original leaders")
        spread = {str(group): node for group, node in SPREAD.items()}
        cluster.wait_for(lambda: status_if(cluster, lambda led: led == spread), "the JSON status to show the leaders")
        as_rows = {(group, str(node)) for group, node in spread.items()}
        cluster.wait_for(lambda: leader_rows(status_output(cluster)) == as_rows, "the status table to show the leaders")
