"""Keeps the parameters and buffers of a DDP or FSDP2 module equal to the values on the servers.

Each process exchanges only a part of the model with the servers, called its share. This module copies gradients into
the shares and weights out of them, and detects tensors that the script changed between steps. For a single process,
`weights/module_weights.py` and `weights/transfer.py` do the same job.

The methods make collective calls, so all processes must call them in the same order.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch

from paramserver.errors import InvalidArgument
from paramserver.model.spec import TensorSpec
from paramserver.numerics.codecs import Codec
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.exchange import ShareExchange
from paramserver.worker.adapters.pytorch.common.module_tensors import DTYPES, ModuleTensors
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, local_part, reshard
from paramserver.worker.adapters.pytorch.optimizer.weights import frozen
from paramserver.worker.adapters.pytorch.optimizer.weights.changes import ChangeDetector
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights, _as_float32
from paramserver.worker.adapters.pytorch.optimizer.weights.transfer import codec_of, narrows, step_codec
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.adapters.shares.steps import SharedSteps


def module_of(tensors: Iterable[tuple[str, torch.Tensor]]) -> torch.nn.Module:
    """Build an otherwise empty module that contains these parameters and buffers under these names."""
    root = torch.nn.Module()
    for name, tensor in tensors:
        *path, attribute = name.split(".")
        owner = root
        for part in path:
            owner = internals.children(owner).setdefault(part, torch.nn.Module())
        internals.put_tensor(owner, attribute, tensor)
    return root


class GroupWeights:
    """The tensors of a module that is replicated or sharded across a process group."""

    def __init__(self, tensors: ModuleTensors, group: TorchGroup, groups: Sequence[Mapping[str, Any]]) -> None:
        """`groups` are the optimizer's parameter groups. Raises InvalidArgument if one of their parameters is not in
        the module.
        """
        self._tensors, self._group = tensors, group
        names = {id(one): name for name, one in tensors.parameters.items()}
        if missing := [one for group in groups for one in group["params"] if id(one) not in names]:
            raise InvalidArgument(
                f"{len(missing)} parameters of the optimizer are not in the module",
                "pass a module that contains all of them; with FSDP2, create the optimizer after fully_shard()",
            )
        self._grouped = [[names[id(one)] for one in group["params"]] for group in groups]
        self.parameters = {name: tensors.parameters[name] for group in self._grouped for name in group}
        """The parameters that belong to the optimizer, by name."""
        self._local: list[str] = []
        """The frozen parameters that the servers do not store."""
        self._changes = ChangeDetector(tensors.__getitem__)
        self._changes.accept(tensors)
        self._found: set[str] = set()
        """The tensors that any process has changed since the last `copy_in`."""
        self.resting: list[int] = []
        """The blocks that contain only frozen parameters. The next step does not download them."""

    # --- opening

    def frozen(self) -> list[str]:
        return [name for name, one in self._tensors.parameters.items() if not one.requires_grad]

    def keep_local(self, names: Sequence[str]) -> dict[str, str]:
        """Keep these frozen parameters on the workers instead of storing them in the model.

        In the first process, return the digest that identifies each parameter (`frozen.mark`).
        """
        if names and self.parameters.keys() <= set(names):
            raise InvalidArgument("store_frozen=False would store no parameter", "unfreeze the trained ones first")
        self._local = list(names)
        wholes = ((name, self._group.gather(self._tensors[name])) for name in names)
        return {name: frozen.mark(name, whole) for name, whole in wholes if whole is not None}

    def specs(self) -> list[TensorSpec]:
        """Return the same tensor specs that a single process would create for this module.

        The specs come from a temporary `ModuleWeights`, whose tensors have the full shapes but use no memory.
        """
        tensors, local = self._tensors, set(self._local)

        def hollow(name: str) -> torch.Tensor:
            values = torch.zeros((), dtype=tensors[name].dtype).expand(tensors[name].shape)
            return torch.nn.Parameter(values, tensors[name].requires_grad) if name in tensors.parameters else values

        stored = {name: hollow(name) for name in tensors if name not in local}
        module = module_of((one, tensor) for name, tensor in stored.items() for one in (name, *tensors.aliases[name]))
        groups = [{"params": [stored[name] for name in names if name in stored]} for names in self._grouped]
        with contextlib.closing(ModuleWeights(module, groups)) as weights:
            return weights.specs()

    def values(self, share: Share) -> Flat:
        """Return this process's share of all tensors. Raises InvalidArgument if float32 cannot represent a value."""
        self._group.collect(lambda: self._check_types(share.places))
        values = share.new()
        ShareExchange(self._group, self._tensors, share).read(share.split(values))
        return values

    def _check_types(self, names: Iterable[str]) -> None:
        for name in names:
            if (tensor := self.tensor(name)).dtype not in DTYPES:
                _as_float32(name, tensor.detach().cpu())

    def attach(self, steps: SharedSteps, options: Mapping[str, Any]) -> None:
        """Connect to the open model and choose the codecs. `options` are the options that opened the model."""
        share = steps.share
        self._exchange = ShareExchange(self._group, self._tensors, share)
        self._gradients, self._weights = share.split(steps.gradient), share.split(steps.weights)
        self._names = [share.names_in(block) for block in range(share.layout.blocks)]
        self._narrows = narrows(options)
        self._own_blocks = [block for block in share.blocks if block < share.layout.trained_blocks]
        codecs = {block: self._codec_of(block) for block in range(share.layout.trained_blocks)}
        chosen = step_codec(share.layout, codecs, self.frozen(), options)
        steps.select(chosen, [block for block, codec in codecs.items() if chosen is not None and codec is not chosen])

    def _codec_of(self, block: int) -> Codec | None:
        """Return the half-precision codec that matches all parameters and gradients in the block, or None."""
        parameters = [self.parameters[name] for name in self._names[block] if name in self.parameters]
        return codec_of([*parameters, *(one.grad for one in parameters)])

    # --- changes outside a step

    def tensor(self, name: str) -> torch.Tensor:
        """Return the values of the tensor that this process holds, which for FSDP2 is the local shard."""
        return local_part(self._tensors[name])

    def whole(self, name: str) -> torch.Tensor | None:
        """Return the complete tensor in the first process, and None in the others."""
        return self._group.gather(self._tensors[name])

    def changed_buffers(self) -> list[str]:
        return self._changes.among(self._tensors.buffers)

    def changed(self) -> tuple[list[str], list[str]]:
        """Return the names of the tensors that any process has changed since `copy_in`.

        The first list has the parameters that are trainable or belong to the optimizer. The second list has all other
        tensors, such as buffers. `ModuleWeights.changed` returns the same format.
        """
        tensors = self._tensors

        def own() -> list[str]:
            tensors.check_unchanged()
            if unfrozen := [name for name in self._local if name in self.parameters and tensors[name].requires_grad]:
                raise frozen.not_stored_error(unfrozen, "unfrozen")
            self._check_types(found := self._changes.among(tensors))
            return found

        found = {name for names in self._group.collect(own) for name in names}
        self._found |= found
        self._changes.unsettle(found)
        if local := [name for name in self._local if name in found]:
            raise frozen.not_stored_error(local, "changed")
        names = [name for name in tensors if name in found]
        trained = {name for name in found & tensors.parameters.keys() if tensors[name].requires_grad}
        trained |= found & self.parameters.keys()
        return [name for name in names if name in trained], [name for name in names if name not in trained]

    def accept(self, names: Iterable[str]) -> None:
        self._changes.accept(names)

    # --- a step

    def copy_out(self, names: Collection[str], buffers: Collection[str], factor: float | None) -> dict[int, Codec]:
        """Copy the gradients of the parameters `names`, and the values of the `buffers`, into the shares.

        The gradients are multiplied by `factor`. A parameter without a gradient gets zeros. Return the codec of each
        block that can be sent in half precision without loss.
        """
        present = {name: self._gradients[name] for name in names if self.parameters[name].grad is not None}
        self._exchange.read(present, gradients=True)
        self._exchange.read({name: self._gradients[name] for name in buffers})
        for name in names:
            if name not in present:
                self._gradients[name].fill(0)
            elif factor is not None:
                torch.from_numpy(present[name]).mul_(factor)
        codecs = {block: self._codec_of(block) for block in self._own_blocks} if self._narrows else {}
        return {block: codec for block, codec in codecs.items() if codec is not None}

    def copy_in(self, unchanged: Collection[int] = ()) -> None:
        """Copy the weights from the shares into the module. `unchanged` lists the blocks that need no copy."""
        reshard(self._tensors.module)
        touched = {name for block, names in enumerate(self._names) if block not in unchanged for name in names}
        written = {name: part for name, part in self._weights.items() if name in touched or name in self._found}
        self._exchange.write(written)
        self._changes.accept(written)
        self._found = set()
        still = set(filter(self._changes.is_settled, self.frozen()))
        self.resting = [block for block, names in enumerate(self._names) if still.issuperset(names)] if still else []
        self._changes.begin_step([*(name for name in self._weights if name not in written), *self._local])
