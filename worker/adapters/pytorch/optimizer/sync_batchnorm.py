"""Rejects `torch.nn.SyncBatchNorm` if it would silently compute its statistics from only part of the global batch.

SyncBatchNorm synchronizes through `torch.distributed`, whose process group may not include all processes of the run.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from paramserver.common.instances import instances_of
from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.optimizer import collectives


class SyncBatchNorms:
    """Checks the SyncBatchNorm layers of a module before each step."""

    def __init__(self, source: Any, groups: list[dict[str, Any]], processes: int) -> None:
        """Prepare the check. If `source` is not a module, the check searches for modules that own the parameters."""
        self._module = source if isinstance(source, torch.nn.Module) else None
        self._groups, self._processes = groups, processes
        self._layers: list[torch.nn.Module] | None = None
        """The layers that would not be synchronized.

        They are collected in the first step, because a script may convert its layers after it creates the optimizer.
        """

    def check(self) -> None:
        """Raise FailedPrecondition if a layer is in training mode and does not synchronize across the whole run."""
        if self._layers is None:
            self._layers = self._unsynchronized()
        if any(one.training for one in self._layers):
            raise FailedPrecondition(
                "SyncBatchNorm cannot synchronize its statistics across the ranks of a paramserver model",
                "use BatchNorm or GroupNorm; to synchronize within each machine, use `paramserver launch "
                "--process-group` and pass process_group=torch.distributed.group.WORLD to convert_sync_batchnorm",
            )

    def _unsynchronized(self) -> list[torch.nn.Module]:
        has_group = dist.is_available() and dist.is_initialized() and not collectives.is_active()
        if (dist.get_world_size() if has_group else 1) >= self._processes:
            return []
        modules = _modules_of(self._groups) if self._module is None else [self._module]
        layers = (one for module in modules for one in module.modules() if isinstance(one, torch.nn.SyncBatchNorm))
        # A layer with an explicit process group is allowed, because the script chose that group on purpose.
        return [one for one in layers if one.process_group is None or not has_group]


def _modules_of(groups: list[dict[str, Any]]) -> list[torch.nn.Module]:
    if not instances_of(torch.nn.SyncBatchNorm):
        return []
    modules = [one for one in instances_of(torch.nn.Module) if "_modules" in vars(one)]
    wanted = {id(one) for group in groups for one in group["params"]}
    return [one for one in modules if not wanted.isdisjoint(map(id, one.parameters()))]
