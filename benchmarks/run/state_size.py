"""Measures the pause, upload time and memory when `Run` stores 1 GB of state. This module is also the worker script."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.recipe.jobs import ENVIRONMENT
from benchmarks.recipe.summary import rounded
from paramserver.lab.cluster import PARAMSERVER

STATE_BYTES, RANKS, TENSORS, VERSIONS = 10**9, 2, 100, 2


def measure(_round: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="paramserver-run-") as directory:
        launch = [*PARAMSERVER, "launch", "--restart-together", "-n", str(RANKS), "--max-restarts", "0"]
        launch += ["--local-servers", f"{directory}/disk", "--", sys.executable, "-m", __name__, directory]
        subprocess.run(launch, env=os.environ | ENVIRONMENT, check=True, stdout=sys.stderr)
        return {"ranks": [json.loads(Path(directory, str(rank)).read_text()) for rank in range(RANKS)]}


def _peak_bytes() -> int:
    """Return the peak resident memory since the previous call."""
    peak = re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]
    Path("/proc/self/clear_refs").write_text("5")
    return int(peak) * 1024


def _worker(directory: str) -> None:
    import torch
    import torch.distributed as dist

    from benchmarks.common.gloo import exit_without_teardown
    from paramserver.torch import Run

    dist.init_process_group("gloo")
    torch.manual_seed(0)  # Identical ranks replace DDP, whose buckets would hide the memory that Run uses.
    net = torch.nn.ParameterList(torch.rand(STATE_BYTES // 12 // TENSORS) for _ in range(TENSORS))
    optimizer = torch.optim.AdamW(net.parameters(), fused=True)
    for parameter in net.parameters():
        parameter.grad = torch.rand_like(parameter)
    optimizer.step()
    before, pauses, uploads = _peak_bytes(), [], []
    with Run("large", net=net, optimizer=optimizer) as run:
        for count in range(1, VERSIONS + 1):
            for _ in run.steps(count):  # The end of the loop stores a version, and waits for it.
                optimizer.step()
                began = time.monotonic()
            pauses.append(rounded(run._job.pause_s))
            uploads.append(rounded(time.monotonic() - began - pauses[-1]))
        result = {"pause_s": pauses, "upload_s": uploads, "extra_bytes": _peak_bytes() - before}
    del run
    optimizer.state.clear()  # A restarted job has neither moments nor gradients.
    optimizer.zero_grad()
    _peak_bytes()
    began = time.monotonic()
    with Run("large", net=net, optimizer=optimizer):
        result |= {"restore_s": rounded(time.monotonic() - began), "restore_extra_bytes": _peak_bytes() - before}
    Path(directory, str(dist.get_rank())).write_text(json.dumps(result))
    dist.barrier()
    exit_without_teardown()


if __name__ == "__main__":
    _worker(sys.argv[1])
