"""Measure the bytes per step on a worker's TCP connections while LoRA fine-tunes DistilGPT2.

    python -m benchmarks.lora --out lora.json

Needs PyTorch, Transformers, PEFT and Linux, and downloads the model. It measures no times.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import stat
import struct
from typing import Any

from benchmarks.common import machine, results
from paramserver.lab.cluster import Cluster

MODEL = "distilbert/distilgpt2"
RANK = 8
WARM_UP, STEPS = 2, 10
CASES = (("adapters", True), ("adapters", False), ("all parameters", True), ("all parameters", False))
"""Pairs of the parameters that the optimizer receives and the value of `store_frozen`."""
_BYTES_ACKED_AT, _TCP_INFO_BYTES = 120, 136


def traffic() -> tuple[int, int]:
    """The bytes that the open TCP connections of this process have sent and received."""
    sent = received = 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # The descriptor was just closed, or is not a TCP socket.
            if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
            bytes_sent, bytes_received = struct.unpack_from("QQ", info, _BYTES_ACKED_AT)
            sent, received = sent + bytes_sent, received + bytes_received
    return sent, received


def measure(optimized: str, store_frozen: bool) -> dict[str, Any]:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    from paramserver.torch import DistributedOptimizer

    torch.manual_seed(0)
    config = LoraConfig(task_type="CAUSAL_LM", r=RANK, fan_in_fan_out=True)
    net = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), config)
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    adamw = torch.optim.AdamW(trained if optimized == "adapters" else net.parameters())
    options = {"name": "lora", "max_grad_norm": 1.0, "store_frozen": store_frozen}
    counts = []
    with Cluster() as cluster, DistributedOptimizer(adamw, net, servers=cluster.endpoints, **options) as optimizer:
        for _ in optimizer.model.steps(WARM_UP + STEPS):
            tokens, before = torch.randint(1000, (1, 16)), traffic()
            optimizer.zero_grad()
            net(tokens, labels=tokens).loss.backward()
            optimizer.step()
            counts.append([end - start for start, end in zip(before, traffic(), strict=True)])
        stored = 4 * optimizer.model.spec.parameters
    sent, received = map(max, zip(*counts[WARM_UP:], strict=True))
    sizes = {"trained": sum(one.nbytes for one in trained), "stored": stored, "sent": sent, "received": received}
    return {"optimizer": optimized, "store_frozen": store_frozen} | sizes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    header = {"benchmark": "lora", "command": machine.command("lora"), "versions": machine.versions()}
    results.write(header | {"runs": [measure(*case) for case in CASES]}, options.out)


if __name__ == "__main__":
    main()
