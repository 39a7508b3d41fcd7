"""Measures a small ResNet with BatchNorm: its accuracy on a training worker, in the saved file, and on a new worker."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from benchmarks.diloco import environment
from benchmarks.diloco.events import Event, parse_events
from benchmarks.diloco.size import Size
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from paramserver.worker.bundled.data import digits

WORKERS, LOCAL_STEPS = 2, 20
OUTERS = ("nesterov", "average")
"""The outer optimizers. Each is also the name of its run."""
WAIT_S = 280.0


def run(size: Size) -> dict[str, Any]:
    data = digits.load()
    with Cluster() as cluster:
        splits = {"train": data.training, "test": data.held_out}
        arrays = {f"x_{name}": data.scaled(split.pixels) for name, split in splits.items()}
        arrays |= {f"y_{name}": split.labels for name, split in splits.items()}
        np.savez(cluster.folder / "digits.npz", **arrays)

        def start(role: str) -> Child:
            command = [str(environment.PYTHON), "-m", "benchmarks.diloco.batchnorm_member", role]
            command += [cluster.endpoints, str(cluster.folder), str(size.resnet_rounds)]
            return cluster.start_child(f"worker {role}", command, {"OMP_NUM_THREADS": "1"})

        workers = [start(str(rank)) for rank in range(WORKERS)]
        trained, *_ = map(reported, workers)
        for name in OUTERS:
            file = cluster.folder / f"{name}.safetensors"
            cluster.command("model", "save", name, str(file), "--weights-only").check_returncode()
        rows = [one | other for one, other in zip(trained, reported(start("new")), strict=True)]
    print(rows, file=sys.stderr, flush=True)
    return {
        "peers": {"torch": environment.versions()["torch"]},
        "rounds": size.resnet_rounds,
        "local_steps": LOCAL_STEPS,
        "test_images": len(data.held_out),
        "rows": rows,
    }


def reported(process: Child) -> list[Event]:
    """Wait for the process to exit, and return its events without their timestamps."""
    if process.wait(WAIT_S):
        raise RuntimeError(f"{process.name} failed:\n{process.last_words()}")
    return [{key: value for key, value in one.items() if key != "at"} for one in parse_events(process.output())]
