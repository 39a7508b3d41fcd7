"""Keeps a `DistributedOptimizer` and the script's original optimizers on one set of groups and one state.

The originals own both, and the wrapper's attributes are views of them.

If the state on the servers looked empty, scripts and libraries that read, reset, save or load it would succeed with
wrong results. It is therefore downloaded on first use, and the next step rejects any change to that copy. Raising on
every use would break Lightning and Accelerate, and a restart could not repeat an uploaded change exactly once.
"""

from __future__ import annotations

import operator
from collections import ChainMap, defaultdict
from collections.abc import MutableMapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.optimizer.state.server_state import ServerState


class FixedGroups:
    """Remembers which parameters each group has."""

    def __init__(self, groups: list[dict[str, Any]]) -> None:
        self._parameters = _identities(groups)

    def check(self, groups: list[dict[str, Any]]) -> None:
        if _identities(groups) != self._parameters:
            raise FailedPrecondition(
                "a parameter or a parameter group was added, removed or moved, but the model's groups are fixed",
                "create the optimizer with all groups, and freeze parameters with requires_grad_(False); or use "
                "paramserver.torch.Run",
            )


class Originals:
    def __init__(self, members: list[torch.optim.Optimizer], on_servers: ServerState | None) -> None:
        self.members, self.on_servers = members, on_servers
        self._seen = self._of_members()
        self._groups = members[0].param_groups if len(members) == 1 else list(self._seen)
        self._fixed = FixedGroups(self._seen)

    def _of_members(self) -> list[dict[str, Any]]:
        return [group for one in self.members for group in one.param_groups]

    def groups(self) -> list[dict[str, Any]]:
        """Return the wrapper's list, after copying groups that were replaced in it or in an original to the other."""
        if len(self._groups) != len(self._seen) or not all(map(operator.is_, self._groups, self._seen, strict=False)):
            rest = list(self._groups)
            for one in self.members:
                count = len(rest if one is self.members[-1] else one.param_groups)
                one.param_groups[:], rest = rest[:count], rest[count:]
        self._groups[:] = self._seen = self._of_members()
        return self._groups

    @property
    def state(self) -> Any:
        return self.members[0].state if len(self.members) == 1 else _JointState(self.members)

    @state.setter
    def state(self, state: Any) -> None:
        if len(self.members) == 1:
            self.members[0].state = state
            return
        entries = dict(state)
        for one in self.members:
            one.state = defaultdict(dict)
        self.state.update(entries)

    def check(self, step: int) -> None:
        """Raise FailedPrecondition for a change that the next step would ignore."""
        self._fixed.check(self.groups())
        if self.on_servers is not None:
            if internals.step_hooks(self.members[0]) > 1:  # The first hook rejects the original's own step().
                raise FailedPrecondition(
                    "the original optimizer has step hooks, which would never run",
                    "register them on the DistributedOptimizer",
                )
            if self.state is not self.on_servers:
                self.on_servers.replace(self.state)
                self.state = self.on_servers
            self.on_servers.check(new=not step)


def _identities(groups: list[dict[str, Any]]) -> list[list[int]]:
    return [list(map(id, group["params"])) for group in groups]


class _JointState(ChainMap[Any, Any]):
    """The state of several optimizers. Each parameter's entry belongs to the optimizer that trains it."""

    def __init__(self, members: list[torch.optim.Optimizer]) -> None:
        super().__init__(*(one.state for one in members))
        self._owners = {key: one.state for one in members for group in one.param_groups for key in group["params"]}

    def _owner(self, key: Any) -> Any:
        return self._owners.get(key, next((one for one in self.maps if key in one), self.maps[0]))

    def __getitem__(self, key: Any) -> Any:
        return self._owner(key)[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._owner(key)[key] = value

    def __delitem__(self, key: Any) -> None:
        del self._owner(key)[key]

    # ChainMap's own versions of these methods change only the first mapping.
    pop, popitem, clear = MutableMapping.pop, MutableMapping.popitem, MutableMapping.clear  # type: ignore[assignment]
