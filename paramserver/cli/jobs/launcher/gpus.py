"""Counts the GPUs that this machine's workers can see, and reports which rank uses which GPU.

Each worker selects the GPU whose index is its LOCAL_RANK, as scripts for torchrun do. So every worker must see all
GPUs. If the launcher set CUDA_VISIBLE_DEVICES to one GPU per worker, any index above 0 would be invalid.

This module must not initialize CUDA, because CUDA would start threads in the launcher.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

DRIVER = Path("/proc/driver/nvidia/gpus")
"""This directory has one subdirectory per GPU. In a container, it may list all GPUs of the host."""
DEVICES = Path("/dev")
VISIBLE = "CUDA_VISIBLE_DEVICES"


def visible(environment: Mapping[str, str] = os.environ, driver: Path = DRIVER) -> int:
    """Return the number of GPUs that CUDA would find, or 0 if there is no driver."""
    try:
        # A container lacks the device files of other containers' GPUs, and Slurm's cgroups deny access to them.
        usable = sum(os.access(one, os.R_OK | os.W_OK) for one in DEVICES.glob("nvidia[0-9]*"))
        there = min(usable, sum(1 for _ in driver.iterdir()))
    except OSError:
        return 0
    chosen = environment.get(VISIBLE)
    if chosen is None or not there:
        return there
    count = 0
    for one in chosen.split(","):
        # CUDA ignores the first invalid entry and all later entries. Only numeric entries are checked against the
        # driver's GPU count, because there may be more GPU partitions (MIG-...) than GPUs.
        if not one.strip().startswith(("GPU-", "MIG-")) and not (one.strip().isdigit() and int(one) < there):
            break
        count += 1
    return count


def count(kind: str) -> int:
    """Return the number of devices for torchrun's "auto", "gpu" or "xpu". Without an NVIDIA GPU, ask PyTorch."""
    if kind != "xpu" and (found := visible()):
        return found
    modules = {"auto": ("cuda", "xpu"), "gpu": ("cuda",), "xpu": ("xpu",)}[kind]
    code = f"import torch; print({' or '.join(f'torch.{one}.device_count()' for one in modules)})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    return 0 if done.returncode else int(done.stdout.split()[-1])


def line(workers: int, gpus: int) -> str | None:
    """Return a message that tells the user which rank uses which GPU, or None if the machine has no GPU."""
    if not gpus:
        return None
    if workers > gpus:
        several = "s" if gpus > 1 else ""
        return (
            f"{workers} workers share {gpus} GPU{several}: rank R uses GPU R % {gpus}; use -n {gpus} for one worker "
            "per GPU"
        )
    if workers == 1:
        return f"local rank 0 uses GPU 0 of {gpus}"
    return f"local ranks 0 to {workers - 1} use GPUs 0 to {workers - 1} of {gpus}"
