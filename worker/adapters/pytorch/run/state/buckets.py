"""Gives a restarted DDP module the gradient buckets that it had before (J5 exact-resume).

DDP sums a process's first step in provisional buckets, and then rebuilds them in the order in which the gradients
arrived. With three or more ranks, an element's position in its bucket determines the order of its sum, so the first
resumed step would be rounded differently. A backward pass of zeros in the stored order takes that step's place.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch
from torch.nn.parallel import DistributedDataParallel

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import is_distributed, wrappers_around
from paramserver.worker.tracking import State, Stateful

log = logging.getLogger("paramserver")


class Buckets(Stateful):
    """The state of the DDP wrappers around a run's modules. Restore it first, because gradient hooks will run."""

    def __init__(self, modules: Sequence[torch.nn.Module]) -> None:
        found = [one for module in modules for one in module.modules() if isinstance(one, DistributedDataParallel)]
        if not any(map(is_distributed, modules)):  # The script may have passed the module inside the wrapper.
            places = {id(one): at for at, one in enumerate(one for module in modules for one in module.parameters())}
            found = wrappers_around(one for module in modules for one in module.parameters())
            found.sort(key=lambda wrapper: min(places.get(id(one), len(places)) for one in wrapper.parameters()))
        self._wrappers = [one for one in dict.fromkeys(found) if "reducer" in vars(one)]
        self._orders: dict[int, list[int]] = {}

    @property
    def joining(self) -> bool:
        """Whether the script uses `join()`, with which the ranks may take different numbers of steps."""
        return any(map(internals.is_joining, self._wrappers))

    def replicates(self, ranks: int) -> bool:
        complete = (one.process_group.size() == ranks and not one.parameters_to_ignore for one in self._wrappers)
        return bool(self._wrappers) and all(complete)

    def get(self) -> State:
        for at, wrapper in enumerate(self._wrappers):
            if at not in self._orders and _can_replay(wrapper) and (buckets := internals.rebuilt_buckets(wrapper)):
                places = {id(one): place for place, one in enumerate(wrapper.parameters())}
                self._orders[at] = [places[id(one)] for one in buckets]
        return State([(self._orders.get(at), one.require_forward_param_sync) for at, one in enumerate(self._wrappers)])

    def set(self, state: State) -> None:
        for at, (wrapper, (order, sync_buffers)) in enumerate(zip(self._wrappers, state.values, strict=False)):
            wrapper.require_forward_param_sync = sync_buffers
            if at in self._orders or not _order_matters(wrapper):
                continue
            parameters = list(wrapper.parameters())
            if order and _can_replay(wrapper) and all(parameters[place].requires_grad for place in order):
                internals.backward_in_order(wrapper, [parameters[place] for place in order])
                self._orders[at] = order
            elif not _can_replay(wrapper):
                log.warning("with static_graph or sparse gradients, DDP may round the first resumed step differently")


def _order_matters(wrapper: DistributedDataParallel) -> bool:
    """With `find_unused_parameters`, DDP keeps its first buckets."""
    return wrapper.process_group.size() > 2 and (wrapper.static_graph or not wrapper.find_unused_parameters)


def _can_replay(wrapper: DistributedDataParallel) -> bool:
    sparse = any(getattr(one, "sparse", False) is True for one in wrapper.modules())
    return _order_matters(wrapper) and not wrapper.static_graph and not sparse
