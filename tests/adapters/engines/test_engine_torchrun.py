"""Tests that training under torchrun survives a killed worker."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child

ROOT = Path(__file__).parents[3]
STEPS = 60
TIMEOUT_S = 240.0
LEASE_MS = 2000
"""Without session files, a restarted worker waits for its previous lease to expire."""
PID = re.compile(r"^pid (\d+)$", re.MULTILINE)
DIGEST = re.compile(rf"step {STEPS}, digest (\w+)")
PRINT_PID_SCRIPT = """
import os, runpy, sys
print("pid", os.getpid(), flush=True)
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.timeout(2 * TIMEOUT_S)
def test_torchrun_restarts_workers_and_nothing_is_lost(tmp_path: Path) -> None:
    """One worker is killed, and torchrun restarts both. The final weights are bit-identical to a fault-free run."""
    (tmp_path / "train.py").write_text(PRINT_PID_SCRIPT)

    def run(cluster: Cluster, name: str, *, kill: bool) -> set[str]:
        words = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "2"]
        words += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
        words += [
            "--max-restarts",
            "3",
            str(tmp_path / "train.py"),
            str(ROOT / "examples/pytorch_training/embed_torch.py"),
        ]
        variables = {"PARAMSERVER_SERVERS": cluster.endpoints, "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
        job = Child(name, [*words, str(STEPS), name], tmp_path / f"{name}.log", environment=variables)
        job.start()
        try:
            if kill:
                cluster.wait_for(lambda: "step 5 " in job.output(), "the first steps", TIMEOUT_S)
                os.kill(int(PID.findall(job.output())[0]), signal.SIGKILL)
            assert job.wait(TIMEOUT_S) == 0, job.last_words()
        finally:
            job.terminate()
        assert len(PID.findall(job.output())) == (4 if kill else 2)
        return set(DIGEST.findall(job.output()))

    with Cluster(folder=tmp_path / "cluster", options=ServerOptions(flags=("--lease-ms", str(LEASE_MS)))) as cluster:
        killed, whole = run(cluster, "killed", kill=True), run(cluster, "whole", kill=False)
    assert killed == whole
    assert len(whole) == 1
