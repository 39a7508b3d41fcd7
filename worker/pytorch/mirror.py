"""A complete copy of a distributed module in the host memory of its group's first process.

That process trains the copy as a `SingleProcess`. All processes call the methods here in the same
order, which move gradients into the copy and weights out of it, one tensor at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch

from paramserver.worker.errors import InvalidArgument
from paramserver.worker.pytorch.changes import Changes
from paramserver.worker.pytorch.module_tensors import ModuleTensors
from paramserver.worker.pytorch.process_group import TorchGroup, local_part, reshard


def module_of(tensors: Iterable[tuple[str, torch.Tensor]]) -> torch.nn.Module:
    """A module that has these parameters and buffers under these names, and nothing else."""
    root = torch.nn.Module()
    for name, tensor in tensors:
        *path, attribute = name.split(".")
        owner = root
        for part in path:
            owner = owner._modules.setdefault(part, torch.nn.Module())
        (owner._parameters if isinstance(tensor, torch.nn.Parameter) else owner._buffers)[attribute] = tensor
    return root


class Mirror:
    def __init__(self, tensors: ModuleTensors, group: TorchGroup, groups: Sequence[Mapping[str, Any]]) -> None:
        """`groups`: the optimizer's parameter groups. Raises InvalidArgument."""
        self._tensors, self._group = tensors, group
        names = {id(one): name for name, one in tensors.parameters.items()}
        if missing := [one for group in groups for one in group["params"] if id(one) not in names]:
            raise InvalidArgument(
                f"{len(missing)} parameters of the optimizer are not in the module",
                "pass a module that contains all of them; with FSDP2, create the optimizer after fully_shard()",
            )
        self._grouped = [[names[id(one)] for one in group["params"]] for group in groups]
        self.parameters = {name: tensors.parameters[name] for group in self._grouped for name in group}
        self._copies: dict[str, torch.Tensor] = {}
        for name in tensors:
            if (whole := group.gather(tensors[name])) is not None:
                copy, trained = whole.clone(), tensors[name].requires_grad
                self._copies[name] = torch.nn.Parameter(copy, trained) if name in tensors.parameters else copy
        self.module = module_of(
            (one, copy) for name, copy in self._copies.items() for one in (name, *tensors.aliases[name])
        )
        self._changes = Changes(tensors.__getitem__)
        self._changes.accept(tensors)
        self._taken: set[str] = set()
        """The tensors that some process has changed since `give_weights`."""

    def groups_like(self, groups: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """The optimizer's groups with the copy's parameters."""
        pairs = zip(groups, self._grouped, strict=True)
        return [{**settings_of(group), "params": [self._copies[name] for name in names]} for group, names in pairs]

    def tensor(self, name: str) -> torch.Tensor:
        """As `Weights.tensor`, of this process's part."""
        return local_part(self._tensors[name])

    def changed_buffers(self) -> list[str]:
        return self._changes.among(self._tensors.buffers)

    @torch.no_grad()
    def take_changes(self) -> None:
        """Copy what any process has changed since `give_weights`, so that the copy's optimizer can judge it."""

        def changed() -> list[str]:
            self._tensors.check_unchanged()
            return self._changes.among(self._tensors)

        wanted = {name for names in self._group.collect(changed) for name in names}
        self._taken |= wanted
        for name in filter(wanted.__contains__, self._tensors):
            if (whole := self._group.gather(self._tensors[name])) is not None:
                self._copies[name].copy_(whole)

    @torch.no_grad()
    def take_gradients(self) -> None:
        """DDP and FSDP2 have already averaged them over the group. Raises InvalidArgument."""

        def present() -> list[str]:
            return [name for name, one in self.parameters.items() if one.grad is not None]

        first, *others = self._group.collect(present)
        if differing := {name for other in others for name in set(first) ^ set(other)}:
            raise InvalidArgument(
                f"only some processes of the group have a gradient for {min(differing)!r}",
                "with DistributedDataParallel, pass find_unused_parameters=True",
            )
        for name, parameter in self.parameters.items():
            whole = None if parameter.grad is None else self._group.gather(parameter.grad)
            if self._group.leads:
                self._copies[name].requires_grad_(parameter.requires_grad)
                self._copies[name].grad = None if whole is None else whole.to_dense().clone()

    def give_weights(self, untouched: Collection[str] = ()) -> None:
        """`untouched`: the tensors of the copy that the step has not changed."""
        reshard(self._tensors.module)
        resting = set(untouched) - self._taken
        given = [name for name in self._tensors if name not in resting]
        for name in given:
            self._group.scatter(self._tensors[name], self._copies.get(name))
        self._changes.accept(given)
        self._changes.begin_step(resting)
        self._taken = set()


def settings_of(group: Mapping[str, Any]) -> dict[str, Any]:
    """The hyperparameters of a parameter group."""
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}
