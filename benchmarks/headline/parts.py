"""The measurements behind docs/benchmarks.md. No two of them share a workload and a system."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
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
from benchmarks.push_pull.trees import machine_busy_s
from benchmarks.steps.points import OTHER_POINTS, USUAL_POINTS

OUTPUT = Path("build/headline")
"""Where the benchmarks write. The path is relative, because a result records its command."""
PREVIOUS = "47fa3cdd"
"""The commit of the previous release."""
LOAD_SAMPLE_S = 0.5


def _busy_cores() -> float:
    """Return the number of cores that the machine's programs use now."""
    before_s = machine_busy_s()
    time.sleep(LOAD_SAMPLE_S)
    return (machine_busy_s() - before_s) / LOAD_SAMPLE_S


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
        busy_before = _busy_cores()
        status = subprocess.run(command, cwd=ROOT, stdout=subprocess.DEVNULL, check=False).returncode
        written = ROOT / out / self.file
        if not written.exists():
            raise PartFailed(f"it exited with {status} and wrote no result")
        result = json.loads(written.read_text())
        if result.get("missing") or result.get("incomplete"):
            raise PartFailed(f"its result is incomplete, and was not stored: {result.get('missing', 'interrupted')}")
        result["machine"]["busy_cores"] = round((busy_before + _busy_cores()) / 2, 1)
        (ROOT / f"benchmarks/results/{self.result}.json").write_text(json.dumps(result) + "\n")
        if status:
            raise PartFailed(f"it exited with {status}; its result was stored")


_PARTS = (
    Part("steps", "steps", f"benchmarks.steps {PREVIOUS} rpc gloo disk --points {USUAL_POINTS}", (TorchRpc, Gloo)),
    # The 256 readers come last. If a pause times out one of their new connections, later points would use gRPC.
    Part(
        "clients",
        "clients",
        f"benchmarks.clients ours {PREVIOUS} tls redis rpc --seconds 0.5 --points lookup:16:1 "
        "lookup:16:100 lookup:16:1000 rows:1:100 rows:16:100 rows:64:100 dense:64 recommender:2:1024 lookup:256:100",
        (Redis, TorchRpc),
    ),
    Part("failover", "faults_ours", "paramserver chaos run --plan benchmarks/faults/plan.json", file="chaos.json"),
    Part(
        "other-steps", "steps_other", f"benchmarks.steps {PREVIOUS} rpc gloo --points {OTHER_POINTS}", (TorchRpc, Gloo)
    ),
    Part(
        "failover-peers",
        "faults_peers",
        "benchmarks.faults.peers --faults kill_server --repetitions 3",
        (TorchRpc, Ray, PySyncObj, Etcd, Redis),
    ),
)
PARTS = {part.name: part for part in _PARTS}
