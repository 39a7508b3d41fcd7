"""The time from a worker's SIGKILL to the next step on a busy machine, and what the standbys cost the job once.

    .venv-torch/bin/python -m benchmarks.restart --out restart.json

It takes about five minutes. Two workers train a two-layer GPT-2 on three local servers, and one is killed every 15 s.
The kills begin when the standbys are ready. An earlier kill would measure how far a standby's imports happened to be.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common import machine, results
from paramserver.lab.cluster import PARAMSERVER, wait_for

WORKERS, KILLS, PERIOD_S = 2, 3, 15
SCRIPT = """
import os, sys, time, torch, paramserver.torch
from transformers import GPT2Config, GPT2LMHeadModel
net = GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=128, n_head=4, vocab_size=256, n_positions=64))
adam = torch.optim.AdamW(net.parameters())
optimizer = paramserver.torch.DistributedOptimizer(adam, net, name="m", max_grad_norm=1.0)
optimizer.track()
log = open(sys.argv[1] + os.environ["RANK"], "a", buffering=1)
for step in optimizer.model.steps(10**6):
    optimizer.zero_grad()
    tokens = torch.randint(256, (4, 64))
    net(tokens, labels=tokens).loss.backward()
    optimizer.step()
    print(step, os.getpid(), time.time(), file=log)
"""


def measure() -> dict[str, Any]:
    """Run one job. `benchmarks.compare` also runs this file with the code of older commits."""
    import psutil

    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        command = [*PARAMSERVER, "launch", "--local-servers", f"{directory}/state", "-n", str(WORKERS)]
        command += ["--max-restarts", "9", "--", sys.executable, "-c", SCRIPT, f"{directory}/steps"]
        log = stack.enter_context(open(f"{directory}/log", "w"))
        job = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        stack.callback(job.terminate)

        def steps(rank: int) -> list[list[float]]:
            (path := Path(directory, f"steps{rank}")).touch()
            return [list(map(float, line.split())) for line in path.read_text().split("\n")[:-1]]

        def reach(step: float) -> float:
            def reached() -> float | None:
                return next((one[2] for one in steps(0) if one[0] >= step), None)

            return wait_for(reached, "a step", 90, poll_s=0.1)

        reach(5)
        wait_for(lambda: Path(log.name).read_text().count("has a standby") >= WORKERS, "the standbys", 180, poll_s=0.1)
        stalls = []
        for _ in range(KILLS):
            time.sleep(PERIOD_S)
            (step, pid, _), killed = steps(1)[-1], time.time()
            os.kill(int(pid), signal.SIGKILL)
            stalls.append(round(reach(step + 2) - killed, 3))
        lines = Path(log.name).read_text().splitlines()
        standbys = {int(line.split()[-1]) for line in lines if "has a standby" in line}
        used = [sum(psutil.Process(pid).cpu_times()[:2]) for pid in standbys if psutil.pid_exists(pid)]
        return {"stalls_s": stalls, "standby_cpu_s": [round(one, 2) for one in used]}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3, help="[3]")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    context = {"command": machine.command("restart"), "machine": machine.machine(), "versions": machine.versions()}
    results.write(context | {"runs": [measure() for _ in range(options.runs)]}, options.out)
