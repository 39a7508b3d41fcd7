"""The device of the PyTorch tests: the CPU, or with PARAMSERVER_TEST_CUDA=1 (`make test-cuda`) a CUDA device.

A CUDA build of PyTorch uses the machine's GPUs, and a CPU build gets simulated ones. The tests use `cuda:1` if it
exists, because code that assumes the current device works on `cuda:0`. A script must import this module before PyTorch.
"""

import importlib.util
import os
from pathlib import Path

CUDA = os.environ.get("PARAMSERVER_TEST_CUDA") == "1"
TYPE = "cuda" if CUDA else "cpu"
SIMULATED = CUDA and not any(Path(importlib.util.find_spec("torch").origin).parent.glob("lib/libc10_[ch]*"))
COUNT = 0
NCCL = "nccl"

if SIMULATED:
    from tests.adapters import simulated_cuda

    NCCL = simulated_cuda.NCCL
if CUDA:
    import torch

    if not (COUNT := torch.cuda.device_count()):
        raise ImportError("this CUDA build of PyTorch finds no GPU; install a CPU build to use simulated devices")


def of_process(rank):
    """The device of a process of `torch.distributed`."""
    return f"cuda:{(rank + 1) % COUNT}" if CUDA else "cpu"


DEVICE = of_process(0)


def own():
    """The device of this process."""
    return of_process(torch.distributed.get_rank()) if CUDA and torch.distributed.is_initialized() else DEVICE


def backend(processes):
    """NCCL needs one GPU per process."""
    return NCCL if processes <= COUNT else "gloo"
