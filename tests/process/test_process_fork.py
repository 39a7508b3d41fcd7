"""Forking while a client is active, as data loaders do, breaks neither the children nor the client."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ROOT = Path(__file__).parents[2]
ROUNDS, CHILDREN = 3, 2
SCRIPT = f"""
import gc, multiprocessing, sys
import numpy as np
import paramserver

def child(queue):
    for _ in range(50):
        queue.put(float(np.ones(1000).sum()))
    gc.collect()

with paramserver.connect(sys.argv[1], timeout={PATIENT_S}) as client:
    zeros = {{"w": np.zeros(100_000, np.float32)}}
    model = client.model("forks", zeros, optimizer=paramserver.sgd(0.1), rank=0, initial=zeros)
    fork = multiprocessing.get_context("fork")
    codes = []
    for _ in range({ROUNDS}):
        queue = fork.Queue()
        children = [fork.Process(target=child, args=(queue,)) for _ in range({CHILDREN})]
        future = model.push_pull(zeros)
        for process in children:
            process.start()
        for _ in range({CHILDREN} * 50):
            queue.get(timeout={PATIENT_S})
        future.result()
        model.push_pull(zeros).result()
        for process in children:
            process.join({PATIENT_S})
            codes.append(process.exitcode)
    print(codes, model.step)
"""


def test_forking_during_push_breaks_neither_children_nor_client(tmp_path: Path) -> None:
    """A script forks children while a push is in flight. All children exit with 0, and all steps complete."""
    script = tmp_path / "forks.py"
    script.write_text(SCRIPT)
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"}
    with Cluster(1, options=SMALL) as cluster:
        result = subprocess.run(
            [sys.executable, str(script), cluster.endpoints],
            env={**environment, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
        )
    assert result.returncode == 0, result.stderr
    assert result.stdout == f"{[0] * ROUNDS * CHILDREN} {2 * ROUNDS}\n"
    assert "fork" not in result.stderr
