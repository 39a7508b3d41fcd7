"""Publishes from a PyTorch process group. All processes make the calls, but only the first holds the lease."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from paramserver.errors import InvalidArgument
from paramserver.worker.group import WorkerGroup


def group_for(process_group: Any) -> WorkerGroup:
    """Wrap a PyTorch process group. None gives a group of only this process. Raises InvalidArgument."""
    if process_group is None:
        return WorkerGroup()
    from paramserver.worker.adapters.pytorch.common.process_group import group_of

    return group_of({}, (), process_group)


def gathered(weights: Mapping[str, Any], group: WorkerGroup) -> Mapping[str, Any]:
    """Return the weights with each DTensor gathered into the first process's host memory. Raises InvalidArgument."""
    if "torch.distributed.tensor" not in sys.modules or not isinstance(weights, Mapping):
        return weights
    from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, check_supported, is_sharded

    # Look for DTensors only in a dict. Other mappings may load each value from a file when it is accessed.
    sharded = {name: one for name, one in weights.items() if is_sharded(one)} if isinstance(weights, dict) else {}
    processes = group if isinstance(group, TorchGroup) else TorchGroup(None)

    def check() -> list[str]:
        for name, tensor in sharded.items():
            check_supported(name, tensor)
            ranks = tensor.device_mesh.mesh.flatten().tolist()
            if len(ranks) > 1 and not set(ranks) <= set(processes.ranks):
                raise InvalidArgument(
                    f"tensor {name!r}: a DTensor is distributed over the processes {ranks}",
                    "create the Publisher in all of them with process_group=, and call publish() in each",
                )
        return list(sharded)

    first, *others = group.collect(check)
    if any(other != first for other in others):
        raise InvalidArgument(
            "the processes of the group publish different tensors", "pass the same state dict in every process"
        )
    return {**weights, **{name: processes.gather(one) for name, one in sharded.items()}} if sharded else weights
