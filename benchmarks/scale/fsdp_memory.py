"""The peak memory of each process of an FSDP2 group, beyond what PyTorch needs to train the same model alone.

Four processes train a model of 1 GB, made of 4 MB layers, on the CPU with gloo. One server has four data groups. The
figure is each process's peak resident size (VmHWM), minus that of the same process with PyTorch's own SGD, in float32
copies of the model. It covers creating the model and two clipped steps or DiLoCo rounds. With steps, the first process
then saves a checkpoint and loads it.

In all runs, glibc returns freed tensors to the system at once (MALLOC_MMAP_THRESHOLD_). By default it keeps several
gigabytes of them, and PyTorch alone then varies by more than one model between equal processes.
"""

from __future__ import annotations

import json
from typing import Any

from benchmarks.peers.environment import interpreter
from paramserver.lab.cluster import Cluster, ServerOptions

PROCESSES = 4
FLAGS = ("--groups", str(PROCESSES), "--heartbeat-ms", "500", "--election-timeout-ms", "5000")
WAIT_S = 600.0


def measure(quick: bool) -> dict[str, Any]:
    model_mb = 40 if quick else 1000
    peaks = {kind: _peaks(kind, model_mb) for kind in ("alone", "steps", "rounds")}
    result: dict[str, Any] = {"processes": PROCESSES, "model_mb": model_mb, "peak_mb": peaks}
    alone = [one["trained"] for one in peaks["alone"]]
    for name, kind, moment in (
        ("steps", "steps", "trained"),
        ("checkpoint", "steps", "loaded"),
        ("rounds", "rounds", "trained"),
    ):
        extra = [one[moment] - own for one, own in zip(peaks[kind], alone, strict=True)]
        result[f"{name}_models"] = round(max(extra) / model_mb, 2)
    return result


def _peaks(kind: str, model_mb: int) -> list[dict[str, int]]:
    with Cluster(1, options=ServerOptions(flags=FLAGS)) as cluster:
        work = {"kind": kind, "model_mb": model_mb, "servers": cluster.endpoints, "directory": str(cluster.folder)}
        command = [interpreter("torch"), "-m", "benchmarks.scale._fsdp_process", json.dumps(work), str(PROCESSES)]
        variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "MALLOC_MMAP_THRESHOLD_": str(128 << 10)}
        children = [cluster.start_child(f"process {at}", [*command, str(at)], variables) for at in range(PROCESSES)]
        lines = [child.await_line("peaks ", WAIT_S) for child in children]
    return [json.loads(line.removeprefix("peaks ")) for line in lines]
