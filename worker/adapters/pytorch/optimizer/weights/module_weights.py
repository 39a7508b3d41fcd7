"""Keeps the parameters and buffers of a `DistributedOptimizer`'s module equal to the values on the servers.

The module's tensors fall into three classes:

- The optimizer's parameters may change only in `copy_in`. Any other change is detected before the next step is
  submitted.
- The module's buffers are stored as buffers, and so are the parameters that the optimizer does not have. The servers
  take their values from the lowest rank, just as DistributedDataParallel takes them from rank 0.
- With `store_frozen=False`, frozen parameters stay on the workers (`frozen.py`) and must never change.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import TensorSpec
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.module_tensors import DTYPES, ModuleTensors, check_shapes
from paramserver.worker.adapters.pytorch.common.process_group import is_sharded
from paramserver.worker.adapters.pytorch.common.staging import Upload, to_host
from paramserver.worker.adapters.pytorch.optimizer.weights.changes import ChangeDetector
from paramserver.worker.adapters.pytorch.optimizer.weights.frozen import not_stored_error
from paramserver.worker.device.arrays import check_plain
from paramserver.worker.publish.names import WRAPPERS

EXPECTED = "expected a module, or (name, tensor) pairs from net.named_parameters()"

_open: weakref.WeakSet[ModuleWeights] = weakref.WeakSet()


class ModuleWeights:
    """The parameters and buffers of a module in a single process."""

    def __init__(
        self,
        source: Any,
        groups: Sequence[Mapping[str, Any]] | None = None,
        tables: Sequence[torch.Tensor] = (),
        *,
        old_names: bool = False,
    ) -> None:
        """Collect the tensors.

        Args:
            source: A module, or (name, parameter) pairs.
            groups: The optimizer's parameter groups. None trains all parameters as one group.
            tables: The placeholder parameters of embedding tables, which are left out.
            old_names: Whether to keep activation checkpointing's wrapper in the names, as releases before 0.5.0 did.

        Raises:
            InvalidArgument: A tensor is not supported, or a parameter of the optimizer is not in the module.
        """
        self._module = source if isinstance(source, torch.nn.Module) else None
        self._places: dict[str, tuple[torch.nn.Module, str]] = {}
        """Maps each tensor name to its submodule and attribute, so that a buffer is found even after it was replaced.
        """
        self._aliases: dict[str, list[str]] = {}
        self.renamed: dict[str, torch.Tensor] = {}
        """The tensors whose names depend on `old_names`, by their old names."""
        found = checked(source) if self._module is None else self._collect(self._module, old_names)
        group_of = {id(one): index for index, group in enumerate(groups or ()) for one in group["params"]}
        if missing := group_of.keys() - set(map(id, found.values())):
            raise InvalidArgument(
                f"{len(missing)} parameters of the optimizer are not in the module",
                "pass a module that contains all of them, such as a torch.nn.ModuleDict",
            )
        self.placeholders, self._grouped = tables, groups is not None
        placeholders = set(map(id, tables))
        found = {name: one for name, one in found.items() if id(one) not in placeholders}
        trained = [(name, one) for name, one in found.items() if groups is None or id(one) in group_of]
        # An integer parameter, such as a quantized base weight, can never have a gradient.
        trained = [(name, one) for name, one in trained if one.is_floating_point() or one.is_complex()]
        self.parameters = checked(trained) if trained or not tables else {}
        self._groups = {name: group_of.get(id(one), 0) for name, one in self.parameters.items()}
        others = found if self._module is not None else {}
        self._buffers = {name: one.shape for name, one in others.items() if name not in self.parameters}
        if self._buffers and not self.parameters:
            names = listed(map(repr, self._buffers), ", ")
            raise InvalidArgument(
                f"the optimizer trains only embedding tables, so it cannot store {names}",
                "give frozen parameters to the optimizer too, register constants with persistent=False, or pass only "
                "the submodule that contains the tables",
            )
        self._ids = frozenset(map(id, self.parameters.values()))
        self.local: dict[str, torch.Tensor] = {}
        """The frozen parameters that the servers do not store."""
        self.changes = ChangeDetector(self.tensor)
        self._first_types = {name: one.dtype for name, one in self.parameters.items()}
        self._copied: Mapping[str, torch.Tensor] = {}
        """The servers' values from the last call of `copy_in`."""
        _open.add(self)

    def _collect(self, module: torch.nn.Module, old_names: bool) -> dict[str, Any]:
        """Return the tensors of the module's state dict. A tied tensor appears only under its first name."""
        old = ModuleTensors(module, None, {"_orig_mod"})
        names = ((name, old[first]) for first in old for name in (first, *old.aliases[first]))
        self.renamed = {name: tensor for name, tensor in names if not WRAPPERS.isdisjoint(name.split("."))}
        tensors = ModuleTensors(module, None) if self.renamed and not old_names else old
        self._places, self._aliases = tensors.places, tensors.aliases
        return {name: tensors[name] for name in tensors}

    def close(self) -> None:
        _open.discard(self)

    def specs(self) -> list[TensorSpec]:
        """Return the tensor specs in the order in which the servers store them.

        The servers split the ordered tensors into fixed-size blocks, which are sent in the same order. The last layer
        comes first, because its gradient is ready first.

        If the model has parameter groups, the parameters are also sorted by kind. Trained parameters with the most
        common dtype come first, then trained parameters with other dtypes, and then frozen parameters. Few blocks then
        mix different kinds of parameter. A frozen parameter that shares a block with a trained parameter is copied in
        every step. To keep that copy small, the smallest frozen parameters come first.
        """
        frozen = set(self.frozen())
        elements: Counter[torch.dtype] = Counter()
        for name in self.parameters.keys() - frozen:
            elements[self.parameters[name].dtype] += self.parameters[name].numel()

        def place(name: str) -> tuple[bool, int]:
            tensor = self.tensor(name)
            if name in frozen:
                return True, tensor.numel()
            return False, -elements[tensor.dtype] if name in self.parameters else 0

        def spec(name: str, shape: Sequence[int], **role: Any) -> TensorSpec:
            return TensorSpec(name, tuple(shape), aliases=tuple(self._aliases.get(name, ())), **role)

        order = list(reversed(self.parameters))
        if self._grouped:
            order.sort(key=place)
        trained = [spec(name, self.parameters[name].shape, group=self._groups[name]) for name in order]
        return trained + [spec(name, self._buffers[name], buffer=True) for name in sorted(self._buffers, key=place)]

    def frozen(self) -> list[str]:
        """Return the names of the stored parameters that currently do not require a gradient."""
        others = (name for name in self._buffers if isinstance(self.tensor(name), torch.nn.Parameter))
        return [name for name in (*self.parameters, *others) if not self.tensor(name).requires_grad]

    def keep_local(self, names: Collection[str]) -> None:
        """Keep these frozen parameters on the workers only. Raises InvalidArgument if no parameter would be stored."""
        if names and self.parameters.keys() <= set(names):
            raise InvalidArgument("store_frozen=False would store no parameter", "unfreeze the trained ones first")
        for name in names:
            self.local[name] = self.tensor(name)
            self.parameters.pop(name, None)
            self._buffers.pop(name, None)
        self.changes.accept(names)

    def tensor(self, name: str) -> torch.Tensor:
        if name in self.parameters:
            return self.parameters[name]
        return getattr(*self._places[name]) if name in self._places else self.local[name]

    def values(self, names: Iterable[str] | None = None) -> dict[str, npt.NDArray[np.float32]]:
        """Return the named tensors, or all tensors by default, as float32 arrays on the host.

        Raises:
            InvalidArgument: float32 cannot represent a value.
        """
        tensors = {name: self.tensor(name) for name in ((*self.parameters, *self._buffers) if names is None else names)}
        # Every step reads the changed buffers, so copy those in one batch. Other requests are copied one tensor at a
        # time, because a second copy of the whole model might not fit into memory.
        if tensors.keys() <= self._buffers.keys():
            tensors = to_host(tensors)
        return {name: _as_float32(name, tensor.detach().cpu()) for name, tensor in tensors.items()}

    @torch.no_grad()
    def copy_in(self, views: Mapping[str, torch.Tensor], unchanged: Collection[str]) -> None:
        """Copy the servers' values from `views` into the module, skipping the tensors in `unchanged`."""
        parameters = [name for name in self.parameters if name not in unchanged]
        buffers = [name for name in self._buffers if name not in unchanged]
        self._copied = views
        try:
            try:
                self._copy(parameters, buffers)
            except KeyboardInterrupt:
                # Finish the copy. A script that saves its module after Ctrl-C must not get a mix of two steps.
                self._copy(parameters, buffers)
                raise
        except Exception as error:
            error.add_note("the parameters now hold a mix of two steps; repeat the call to copy all of them")
            raise
        self.changes.accept((*parameters, *buffers))

    def _copy(self, parameters: Sequence[str], buffers: Sequence[str]) -> None:
        upload, views = Upload(), self._copied
        if on_cpu := [name for name in parameters if self.parameters[name].is_cpu]:
            internals.copy_each([self.parameters[name] for name in on_cpu], [views[name] for name in on_cpu])
        for name in parameters:
            if not self.parameters[name].is_cpu:
                upload.add(self.parameters[name], views[name])
        for name in buffers:
            if not self._trained_elsewhere(buffer := self.tensor(name)):
                # Write through `.data`, which leaves the version counter unchanged. Otherwise, a pending backward pass
                # that has saved the buffer would raise an error.
                upload.add(buffer.data, views[name])
        upload.finish()

    def was_converted(self, name: str) -> bool:
        """Return whether the only change to a parameter is that `Module.to` has converted it to another dtype."""
        tensor = self.tensor(name)
        if self._first_types.get(name, tensor.dtype) is tensor.dtype:
            return False
        return torch.equal(tensor.detach().cpu(), self._copied[name].to(self._first_types[name]).to(tensor.dtype))

    def changed(self) -> tuple[list[str], list[str]]:
        """Return the names of the tensors that have changed since `copy_in`, as two lists.

        The first list has the parameters that only a step may change. The second list has all other tensors.

        Raises:
            FailedPrecondition: A parameter was replaced, a buffer has changed shape, or a frozen parameter that the
                servers do not store was changed or unfrozen.
        """
        self._check_replaced()
        if unfrozen := [name for name, one in self.local.items() if id(one) in self._ids and one.requires_grad]:
            raise not_stored_error(unfrozen, "unfrozen")
        if changed := self.changes.among(self.local):
            raise not_stored_error(changed, "changed")
        parameters = self.changes.among(self.parameters)
        buffers = self.changed_buffers()
        trained = [name for name in buffers if self._needs_gradient(name)]
        return parameters + trained, [name for name in buffers if name not in trained]

    def changed_buffers(self) -> list[str]:
        return self.changes.among(self._buffers)

    def _needs_gradient(self, name: str) -> bool:
        """Return whether the tensor is a trainable parameter that no open `DistributedOptimizer` trains.

        If such a parameter changes, a local optimizer may have trained it with only this rank's gradients. `changed`
        therefore lists it among the parameters that only a step may change.
        """
        tensor = self.tensor(name)
        return isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad and not self._trained_elsewhere(tensor)

    def _trained_elsewhere(self, tensor: torch.Tensor) -> bool:
        return isinstance(tensor, torch.nn.Parameter) and any(id(tensor) in other._ids for other in list(_open))

    def _check_replaced(self) -> None:
        if self._module is None:
            return
        present = set(map(id, self._module.parameters()))
        for name, parameter in self.parameters.items():
            if id(parameter) not in present:
                raise FailedPrecondition(
                    f"parameter {name!r} was replaced or removed after the optimizer was created",
                    "change the module first, and then create the optimizer",
                )
        check_shapes(self._buffers, self.tensor)


def _as_float32(name: str, tensor: torch.Tensor) -> npt.NDArray[np.float32]:
    # Reject values that float32 cannot represent exactly. BatchNorm's `num_batches_tracked` is exempt from this check.
    # As a result, that counter may stop increasing at 2 ** 24.
    if tensor.dtype not in DTYPES and not name.endswith("num_batches_tracked"):
        if tensor.is_complex() or not torch.equal(tensor.float().to(tensor.dtype).nan_to_num(), tensor.nan_to_num()):
            raise InvalidArgument(
                f"buffer {name!r} has {tensor.dtype} values that the servers' float32 cannot represent",
                "convert it to float32, or register it with persistent=False",
            )
    return tensor.float().numpy()


def named_groups(source: Any) -> tuple[list[dict[str, Any]], Any]:
    """Build PyTorch parameter groups from a module, from named parameters, or from groups of named parameters.

    Return the groups, and the module or the (name, parameter) pairs that provide the names.

    Raises:
        InvalidArgument: The parameters have no names or are not supported.
    """
    if isinstance(source, torch.nn.Module):
        return [{"params": list(source.parameters())}], source
    given = source if source and isinstance(source[0], dict) else [{"params": source}]
    unnamed = InvalidArgument(
        "parameter groups without names", "create an optimizer of torch.optim from them, and pass it and the module"
    )
    named = [checked(group.get("params", ()), unnamed if given is source else None) for group in given]
    groups = [{**group, "params": list(one.values())} for group, one in zip(given, named, strict=True)]
    return groups, [pair for one in named for pair in one.items()]


def checked(
    named_parameters: Iterable[tuple[str, torch.nn.Parameter]], unnamed: InvalidArgument | None = None
) -> dict[str, torch.nn.Parameter]:
    """Validate the parameters and return them by name. Raises InvalidArgument with a list of all problems."""
    try:
        found = [(name, parameter) for name, parameter in named_parameters]
    except TypeError, ValueError:
        raise unnamed or InvalidArgument("named_parameters", EXPECTED) from None
    problems = []
    for name, parameter in found:
        if not isinstance(name, str) or not torch.is_tensor(parameter):
            raise unnamed or InvalidArgument("named_parameters", EXPECTED)
        where = f"tensor {name!r}: expected"
        if is_sharded(parameter):
            raise InvalidArgument(f"tensor {name!r} is a DTensor", "pass the FSDP2 module instead of its parameters")
        if not parameter.is_meta:
            check_plain(name, parameter)
        if parameter.dtype not in DTYPES:
            problems.append(
                f"{where} float32, bfloat16 or float16, received {str(parameter.dtype).removeprefix('torch.')}"
            )
        elif parameter.layout is not torch.strided:
            problems.append(f"{where} a dense tensor, received {str(parameter.layout).removeprefix('torch.')}")
        elif not parameter.is_leaf:
            problems.append(f"{where} a leaf tensor, received the result of a computation")
        elif parameter.is_meta:
            problems.append(f"{where} values, received a tensor on the meta device")
    times = Counter(name for name, _ in found)
    problems += [f"tensor {name!r} is listed more than once" for name, count in times.items() if count > 1]
    if problems:
        raise InvalidArgument(listed(problems))
    if not found:
        raise InvalidArgument(
            "named_parameters is empty",
            "pass a new net.named_parameters() iterator, because each can be read only once",
        )
    return dict(found)
