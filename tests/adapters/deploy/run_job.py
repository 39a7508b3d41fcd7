"""A DDP job with `Run` that waits for the test at some steps. Usage: run_job.py DIRECTORY

Each rank waits at the end of step N while the file `hold-N` exists, until that rank has received a signal. The run's
clock advances by ten minutes per step, so versions are due at the same steps on any machine.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
import types
from pathlib import Path

import torch
import torch.distributed as dist

import paramserver.torch
from paramserver.worker.adapters.pytorch.run.job import job, pacing

STEPS, INTERVAL_STEPS, STEP_S = 60, 40, 600


def train(directory=None):
    torch.manual_seed(dist.get_rank())
    layers = torch.nn.Linear(8, 64), torch.nn.Dropout(0.2), torch.nn.Linear(64, 1)
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(net.parameters())
    run = directory and paramserver.torch.Run("job", net=net, optimizer=optimizer)
    if run:
        print(f"started at step {run.step}")
    for step in (run.steps if run else range)(STEPS):
        optimizer.zero_grad()
        net(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        if run:
            end_step(run, directory / f"hold-{step + 1}")
    return hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in net.parameters())).hexdigest()


def end_step(run, hold):
    job.time.skipped_s += STEP_S
    run._job.wait()
    while run._job._local.background_s is None:  # No version is due while a copy is sent to the next machine.
        time.sleep(0.005)
    if hold.exists():
        print(f"{hold.name} with step {run.durable_step} stored")
    while hold.exists() and not run._job.notices.received:
        time.sleep(0.05)
    if run._job.notices.received:
        time.sleep(2)  # The scheduler and the launchers must let a slow step end.


def simulate_time():
    """Make the write limit allow one version in `INTERVAL_STEPS` steps."""
    job.time = types.SimpleNamespace(**vars(time), skipped_s=0)
    job.time.monotonic = lambda: time.monotonic() + job.time.skipped_s
    due = pacing.Pacer.due

    def limited(pacer, now, **options):
        pacer._bytes_per_s = max(1, pacer._size) / (INTERVAL_STEPS * STEP_S)
        return due(pacer, now, **options)

    pacing.Pacer.due = limited


if __name__ == "__main__":
    simulate_time()
    dist.init_process_group("gloo")
    print(f"result {train(Path(sys.argv[1]))}, without faults {train()}")
    dist.barrier()
    os._exit(0)  # Gloo's teardown sometimes aborts.
