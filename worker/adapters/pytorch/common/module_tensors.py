"""Lists the parameters and buffers of a module that may be wrapped (DDP, `torch.compile`) or sharded (FSDP2).

Each tensor gets the name that it would have in the unwrapped module.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import check_supported, reshard
from paramserver.worker.device.arrays import check_plain
from paramserver.worker.publish.names import WRAPPERS

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The supported parameter types. The servers store float32, and half-precision parameters are rounded copies."""


class ModuleTensors:
    """The parameters and persistent buffers of a module, by name."""

    def __init__(self, module: torch.nn.Module, feature: str | None, wrappers: Collection[str] = WRAPPERS) -> None:
        """Collect the tensors of the module's state dict.

        Args:
            feature: The calling feature's name for error messages. It is None for a `DistributedOptimizer` in a single
                process, which supports tables, stores empty parameters, and keeps DDP's "module" in the names.
            wrappers: The name components to remove.

        Raises:
            InvalidArgument: The module or one of its tensors is not supported.
        """
        if not isinstance(module, torch.nn.Module):
            raise InvalidArgument(f"net {type(module).__name__}", "expected a torch.nn.Module")
        self.module = module
        self.places: dict[str, tuple[torch.nn.Module, str]] = {}
        """The submodule and the attribute that hold each tensor."""
        self.aliases: dict[str, list[str]] = {}
        """The additional names of each tied tensor, keyed by its first name."""
        self.parameters: dict[str, torch.nn.Parameter] = {}
        self.buffers: dict[str, torch.Size] = {}
        first: dict[int, str] = {}
        reshard(module)
        for name, owner, attribute, is_parameter in _walk(module, "", wrappers, parallel=feature is not None):
            tensor = getattr(owner, attribute)
            if torch.nn.parameter.is_lazy(tensor):
                raise InvalidArgument(f"tensor {name!r} is not initialized", "run one forward pass first")
            (check_plain if feature is None else check_supported)(name, tensor)
            if not tensor.numel() and (feature is not None or not is_parameter):
                continue
            if first.setdefault(id(tensor), name) != name:
                self.aliases[first[id(tensor)]].append(name)
                continue
            self.places[name], self.aliases[name] = (owner, attribute), []
            if is_parameter:
                self.parameters[name] = tensor
            else:
                self.buffers[name] = tensor.shape

    def __getitem__(self, name: str) -> torch.Tensor:
        """Return the tensor. A buffer is looked up on every call, because its module may have replaced it."""
        return self.parameters[name] if name in self.parameters else getattr(*self.places[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def check_unchanged(self) -> None:
        """Raise FailedPrecondition if a parameter was added, replaced or removed, or a buffer has changed shape."""
        reshard(self.module)
        known = {id(one) for one in self.parameters.values()}
        present = {id(one): name for name, one in self.module.named_parameters() if one.numel()}
        changed = [name for name, one in self.parameters.items() if id(one) not in present]
        for name in changed + [name for key, name in present.items() if key not in known]:
            raise FailedPrecondition(
                f"parameter {name!r} was added, replaced or removed after the module was passed to paramserver",
                "finish building, sharding and loading the module first",
            )
        check_shapes(self.buffers, self.__getitem__)


def check_shapes(buffers: dict[str, torch.Size], tensor: Callable[[str], torch.Tensor]) -> None:
    for name, shape in buffers.items():
        if getattr(tensor(name), "shape", None) != shape:
            raise FailedPrecondition(
                f"buffer {name!r} no longer has the shape {tuple(shape)}", "register it with persistent=False"
            )


def _walk(
    module: torch.nn.Module, prefix: str, wrappers: Collection[str], *, parallel: bool
) -> Iterator[tuple[str, torch.nn.Module, str, bool]]:
    if parallel and any(kind.__name__ == "FullyShardedDataParallel" for kind in type(module).__mro__):
        raise InvalidArgument(
            "FullyShardedDataParallel (FSDP1) is not supported, because its flat shards have no names",
            "use torch.distributed.fsdp.fully_shard (FSDP2)",
        )
    for attribute, _, is_parameter in internals.own_tensors(module):
        yield prefix + attribute, module, attribute, is_parameter
    wrapper = parallel and isinstance(module, DistributedDataParallel | DataParallel)
    for name, child in internals.children(module).items():
        if child is not None:
            yield from _walk(
                child, prefix if wrapper or name in wrappers else f"{prefix}{name}.", wrappers, parallel=parallel
            )
