"""Rejects `torch.nn.SyncBatchNorm` where it would silently use the statistics of only a part of the global batch."""

from __future__ import annotations

import gc
from typing import Any

import torch
import torch.distributed as dist

from paramserver.worker.adapters.pytorch import collectives
from paramserver.worker.errors import FailedPrecondition


class SyncBatchNorms:
    def __init__(self, source: Any, groups: list[dict[str, Any]], processes: int) -> None:
        """`source` is the module; otherwise the modules of the parameter groups are searched for in the process."""
        self._module = source if isinstance(source, torch.nn.Module) else None
        self._groups, self._processes = groups, processes
        self._layers: list[torch.nn.Module] | None = None
        """They are collected in the first step, because a script may convert its layers after it has an optimizer."""

    def check(self) -> None:
        """Raises FailedPrecondition if a layer is in training mode and does not reach all processes of the run."""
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
        return [one for one in layers if one.process_group is None or not has_group]  # a given group is intended


def _modules_of(groups: list[dict[str, Any]]) -> list[torch.nn.Module]:
    modules = [one for one in gc.get_objects() if issubclass(type(one), torch.nn.Module) and "_modules" in vars(one)]
    if not any(isinstance(one, torch.nn.SyncBatchNorm) for one in modules):
        return []
    wanted = {id(one) for group in groups for one in group["params"]}
    return [one for one in modules if not wanted.isdisjoint(map(id, one.parameters()))]
