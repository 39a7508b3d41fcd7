"""Measures the gap in commits that a client sees when the leader is killed or transfers leadership.

The client is `probe.py`, which always has one command in flight and records the time of each commit.
"""

from __future__ import annotations

import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.commit import probe
from benchmarks.commit.cluster import ROOT, Servers
from benchmarks.common import results
from paramserver.consensus.core.interface import NodeId
from paramserver.processes.child import Child
from paramserver.processes.patience import Patience

COMMITS_BETWEEN = 50
"""The number of commits to wait for before the next kill or transfer."""
WAIT_S = 30.0
POLL_S = 0.02
"""Each poll reads the entire record and takes CPU time from the servers. The interval does not affect recorded
times.
"""


class ProbeProcess:
    """Runs the probe against the servers, and reads its record of commits."""

    def __init__(self, directory: Path, servers: Servers) -> None:
        self.servers = servers
        self._record = directory / "probe.record"
        text = ",".join(f"{node}={address}" for node, address in servers.addresses.items())
        command = [sys.executable, "-m", "benchmarks.commit.probe", "--addresses", text, "--record", str(self._record)]
        self._child = Child("probe", command, directory / "probe.log", environment={"PYTHONPATH": str(ROOT)})

    def __enter__(self) -> ProbeProcess:
        self._child.start()
        self.await_commits(time.monotonic(), COMMITS_BETWEEN)
        return self

    def __exit__(self, *_: object) -> None:
        self._child.kill()

    def since(self, at_s: float) -> list[tuple[float, NodeId]]:
        return [(seen_s, node) for seen_s, node in probe.read(self._record) if seen_s > at_s]

    def await_commits(self, after_s: float, count: int, exclude: NodeId = 0) -> list[tuple[float, NodeId]]:
        """Wait for `count` commits after `after_s` from nodes other than `exclude`, and return them."""
        patience = Patience(WAIT_S)
        while not patience.over:
            result = [one for one in self.since(after_s) if one[1] != exclude]
            if len(result) >= count:
                return result[:count]
            if not self._child.running:
                raise SystemExit(f"the probe exited: {self._child.last_words()}")
            time.sleep(POLL_S)
        raise SystemExit(f"fewer than {count} commits within {WAIT_S:g} s")


def kills(directory: Path, count: int, protocol: str = "raft") -> dict[str, Any]:
    """Measure the time from killing the leader until another node acknowledges a commit."""
    gaps_ms: list[float] = []
    with Servers(directory, protocol=protocol) as servers, ProbeProcess(directory, servers) as client:
        for _ in range(count):
            leader = client.await_commits(time.monotonic(), COMMITS_BETWEEN)[-1][1]
            killed_s = servers.nodes[leader].kill()
            first_s, _ = client.await_commits(killed_s, 1, exclude=leader)[0]
            gaps_ms.append((first_s - killed_s) * 1000)
            servers.nodes[leader].start()
            servers.await_ready(leader)
            servers.await_equal()
    return summary(gaps_ms)


def transfers(directory: Path, count: int, protocol: str = "raft") -> dict[str, Any]:
    """Measure the longest gap between consecutive commits around each planned leadership transfer."""
    gaps_ms: list[float] = []
    problems: list[str] = []
    with Servers(directory, protocol=protocol) as servers, ProbeProcess(directory, servers) as client:
        for turn in range(count):
            now_s = time.monotonic()
            before = client.await_commits(now_s, COMMITS_BETWEEN)
            leader = before[-1][1]
            others = sorted(set(servers.nodes) - {leader})
            response = servers.transfer(leader, others[turn % len(others)])
            if response is None or not response["transferred"]:
                problems.append(str(response))
                continue
            client.await_commits(time.monotonic(), COMMITS_BETWEEN)
            times = [at_s for at_s, _ in client.since(before[0][0])]
            gaps_ms.append(max(after - one for one, after in pairwise(times)) * 1000)
    return {**summary(gaps_ms), "refused": problems}


def summary(gaps_ms: list[float]) -> dict[str, Any]:
    return {
        "count": len(gaps_ms),
        "median_ms": results.percentile(gaps_ms, 0.5),
        "p90_ms": results.percentile(gaps_ms, 0.9),
        "worst_ms": round(max(gaps_ms), 2) if gaps_ms else None,
        "gaps_ms": [round(gap, 1) for gap in gaps_ms],
    }
