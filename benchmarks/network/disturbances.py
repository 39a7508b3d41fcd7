"""Measures step times with a slow, lossy or busy link, a stalled worker, or processes of the previous release.

The bystander is the only worker of a second model, on its own host. Its step time shows whether a disturbance affects
unrelated jobs.
"""

from __future__ import annotations

import signal
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common.results import ROOT
from benchmarks.network.systems import PORTS, Node, Ours, Setting
from paramserver.lab.cluster import wait_for
from paramserver.lab.hosts import Hosts

SETTING = Setting(workers=4, servers=3, model_mb=12, mbit=200, block_bytes=512 << 10)
RELEASE, COMMIT = "0.12.0", "47fa3cdd"
STEPS = 3
TRICKLE_MBIT = 0.2

Row = dict[str, Any]


@contextmanager
def old_release() -> Iterator[Mapping[str, str]]:
    """Yield the environment variables that make a process run the previous release."""
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(ROOT / f"tests/compat/release-{COMMIT}.tar.xz") as stored:
            stored.extractall(directory)
        yield {"PYTHONPATH": f"{directory}:{ROOT}", "PYTHONSAFEPATH": "1"}


class Trial:
    """Applies a series of disturbances to one cluster, and collects a result row for each."""

    def __init__(self, ours: Ours, setting: Setting, steps: int) -> None:
        self._ours, self._hosts, self._setting, self._steps = ours, ours.hosts, setting, steps
        self._outside = setting.workers + setting.servers
        self._bystander = ours.open([self._outside], setting.block_bytes)
        self.rows: list[Row] = []

    @contextmanager
    def _row(self, name: str, nodes: list[Node]) -> Iterator[Row]:
        self._ours.await_balance()
        row: Row = {"disturbance": name, **asdict(self._setting)}
        terms = self._ours.terms()
        for server in self._ours.servers:
            Path(f"/proc/{server.pid}/clear_refs").write_text("5")  # Resets the peak of resident memory.
        yield row
        row["elections"] = self._ours.terms() - terms
        row["exact"] = all(self._ours.ask("exact", nodes))
        row["server_peak_mb"] = max(_peak_mb(server.pid) for server in self._ours.servers)
        self.rows.append(row)

    def _transfers(self, nodes: list[Node], steps: int | None = None) -> float:
        seconds = median(self._ours.step(nodes) for _ in range(steps or self._steps))
        return round(seconds / self._setting.transfer_s, 2)

    def plain(self, name: str, nodes: list[Node] | None = None, *, bystander: bool = False) -> None:
        nodes = nodes or self._ours.nodes
        with self._row(name, nodes) as row:
            row["transfers"] = self._transfers(nodes)
            if bystander:
                row["bystander"] = self._transfers(self._bystander)

    def slow(self, name: str, host: int) -> None:
        nodes = self._ours.nodes
        with self._row(name, nodes) as row:
            self._hosts.limit(host, self._setting.mbit / 10)
            row["transfers"] = self._transfers(nodes, 1)
            if host < self._setting.workers:
                self._ours.tell("step", nodes)
                row["bystander"] = self._transfers(self._bystander)
            self._hosts.limit(host, self._setting.mbit)
            if host < self._setting.workers:
                self._ours.responses(nodes)

    def stalled(self, name: str, *, trickles: bool) -> None:
        """Stall the last worker in the middle of a step, time the bystander's steps, and then let the worker finish."""
        nodes, host = self._ours.nodes, self._setting.workers - 1
        with self._row(name, nodes) as row:
            begun = self._hosts.traffic(host)[0] + self._setting.model_bytes // 8
            self._ours.tell("step", nodes)
            wait_for(lambda: self._hosts.traffic(host)[0] > begun, "the worker to begin its push", 60)
            if trickles:
                self._hosts.limit(host, TRICKLE_MBIT)
            else:
                nodes[host].send_signal(signal.SIGSTOP)
            row["bystander"] = self._transfers(self._bystander)
            self._hosts.limit(host, self._setting.mbit)
            nodes[host].send_signal(signal.SIGCONT)
            self._ours.responses(nodes)

    def download(self, name: str) -> None:
        common = {"port": next(PORTS)}
        ends = [self._ours.spawn(self._outside, "download", {}, source=None, **common)]
        self._ours.responses(ends)
        source = self._hosts.address(self._outside)
        ends.append(self._ours.spawn(self._setting.server_hosts[0], "download", {}, source=source, **common))
        self._ours.responses(ends[1:])
        self.plain(name)
        for end in ends:
            end.kill()

    def lossy(self, name: str) -> None:
        for host in range(self._hosts.count):
            self._hosts.lose(host, 0.01)
        self.plain(name)
        self._hosts.heal()


def _peak_mb(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) >> 10


def measure(setting: Setting = SETTING) -> list[Row]:
    workers = range(setting.workers)
    with Hosts(setting.workers + setting.servers + 1, mbit=setting.mbit) as hosts, old_release() as old:
        with Ours(hosts, setting, environment=old) as ours:
            mixed = Trial(ours, setting, STEPS)
            mixed.plain(f"Servers of release {RELEASE}", ours.open(workers, setting.block_bytes, {}))
        with Ours(hosts, setting) as ours:
            trial = Trial(ours, setting, STEPS)
            trial.plain("None", bystander=True)
            trial.stalled("A worker stops within a step", trickles=False)
            trial.stalled(f"A worker trickles at {TRICKLE_MBIT} Mbit/s", trickles=True)
            trial.slow("A worker's link is ten times slower", workers[-1])
            trial.download("A download saturates a server's link")
            trial.slow("A server's link is ten times slower", setting.server_hosts[-1])
            trial.plain(f"Workers of release {RELEASE}", ours.open(workers, setting.block_bytes, old))
            trial.lossy(
                "Every link loses 1% of its packets"
            )  # Last, because it leaves the hosts sending small packets.
    return trial.rows + mixed.rows
