"""The measurements behind the pages on lookups, pushes and failover. No two of them share a workload and a system."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.results import ROOT
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.gloo import Gloo
from benchmarks.peers.launcher import Launcher
from benchmarks.peers.pysyncobj import PySyncObj
from benchmarks.peers.ray import Ray
from benchmarks.peers.redis import Redis
from benchmarks.peers.torch_rpc import TorchRpc

OUTPUT = Path("build/headline")
"""Where the benchmarks write. The path is relative, because a result records its command."""


class PartFailed(Exception):
    """A benchmark or one of its systems failed."""


@dataclass(frozen=True)
class Part:
    """One run of `python -m COMMAND`, whose result is stored under the name `result`."""

    name: str
    result: str
    command: str
    peers: tuple[type[Launcher], ...] = ()
    file: str = ""
    """The name of the result's file, if the command's `--out` is a directory."""

    def require_peers(self) -> None:
        """Raise `Unavailable` if a peer is not installed."""
        for peer in self.peers:
            peer.versions()

    def measure(self, flags: Sequence[str] = ()) -> None:
        """Run the benchmark with these additional flags, and store its result.

        Raises:
            PartFailed: The run failed. An incomplete result is not stored. A complete one that failed a check is
                stored, so that its table shows the failure.
        """
        shutil.rmtree(ROOT / OUTPUT, ignore_errors=True)
        out = OUTPUT / self.result
        command = [sys.executable, "-m", *self.command.split(), *flags, "--out", str(out)]
        status = subprocess.run(command, cwd=ROOT, stdout=subprocess.DEVNULL, check=False).returncode
        written = ROOT / out / self.file
        if not written.exists():
            raise PartFailed(f"it exited with {status} and wrote no result")
        result = json.loads(written.read_text())
        if result.get("missing") or result.get("incomplete"):
            raise PartFailed(f"its result is incomplete, and was not stored: {result.get('missing', 'interrupted')}")
        shutil.copyfile(written, ROOT / f"benchmarks/results/{self.result}.json")
        if status:
            raise PartFailed(f"it exited with {status}; its result was stored")


_PARTS = (
    Part(
        "clients",
        "clients",
        "benchmarks.clients ours tls redis rpc --seconds 0.8 --points lookup:1:100 lookup:16:1 lookup:16:100 "
        "lookup:16:1000 rows:1:100 rows:16:100 rows:64:100 rows:16:1000 dense:64",
        (Redis, TorchRpc),
    ),
    Part(
        "threads",
        "clients_threads",
        "benchmarks.clients ours tls redis rpc --turns 3 --seconds 1.5 --points lookup:256:100 rows:256:100",
        (Redis, TorchRpc),
    ),
    Part(
        "dense",
        "push_pull-figures",
        "benchmarks.push_pull --workers 2 --peers floor,torch-rpc,gloo,redis,ray --rounds 3 --seconds 2",
        (TorchRpc, Gloo, Redis, Ray),
    ),
    Part("failover", "faults_ours", "paramserver chaos run --plan benchmarks/faults/plan.json", file="chaos.json"),
    Part(
        "failover-peers",
        "faults_peers",
        "benchmarks.faults.peers --faults kill_server --repetitions 3",
        (TorchRpc, Ray, PySyncObj, Etcd, Redis),
    ),
    Part(
        "other-clients",
        "clients_other",
        "benchmarks.clients ours --turns 3 --seconds 0.8 --points bounded:16 mixed:16 fields:16:32 grpc:16 "
        "lookup:64:100:4 rows:64:100:4 large:4 placed:16 click:16:32 blocks:2 deepfm:2:256 recommender:2:1024",
    ),
    Part(
        "servers",
        "clients_servers",
        "benchmarks.clients ours --servers 6 12 --turns 3 --seconds 0.8 --points lookup:16:100 lookup:64:100:4 "
        "rows:16:100 rows:64:100:4",
    ),
    Part(
        "links",
        "clients_links",
        "benchmarks.clients ours --link-mbit 100 --turns 3 --seconds 1 --points rows:2:100 rows:2:1000 rows:2:10000",
    ),
    Part(
        "overload",
        "clients_overload",
        "benchmarks.clients ours --election-timeout-ms 300 --turns 3 --seconds 4 --points lookup:1000:100",
    ),
)
PARTS = {part.name: part for part in _PARTS}
