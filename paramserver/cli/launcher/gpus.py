"""Counts the GPUs that workers on this machine see, and says which rank uses which.

Each worker selects the GPU of its LOCAL_RANK itself, as scripts for torchrun do. So all workers must see all GPUs: with
CUDA_VISIBLE_DEVICES set for each, that number would name none. Must not know: processes, and CUDA, which would start
threads here.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

DRIVER = Path("/proc/driver/nvidia/gpus")
"""Has a folder for each GPU, in a container for each that it may use."""
VISIBLE = "CUDA_VISIBLE_DEVICES"


def visible(environment: Mapping[str, str] = os.environ, driver: Path = DRIVER) -> int:
    """The number of GPUs, as CUDA counts them. Raises nothing."""
    try:
        there = sum(1 for _ in driver.iterdir())
    except OSError:
        return 0
    chosen = environment.get(VISIBLE)
    if chosen is None or not there:
        return there
    count = 0
    for one in chosen.split(","):
        # CUDA stops at the first invalid one. There may be more parts of GPUs (MIG-...) than folders of the driver.
        if not one.strip().startswith(("GPU-", "MIG-")) and not (one.strip().isdigit() and int(one) < there):
            break
        count += 1
    return count


def line(workers: int, gpus: int) -> str | None:
    """Which GPU is whose; None on a machine without one."""
    if not gpus:
        return None
    if workers > gpus:
        several = "s" if gpus > 1 else ""
        return (
            f"{workers} workers share {gpus} GPU{several}: rank R uses GPU R % {gpus}; use -n {gpus} for one worker "
            "per GPU"
        )
    last = "" if workers == 1 else f" to {workers - 1}"
    return f"GPU 0{last} of {gpus} for rank 0{last}, by LOCAL_RANK"
