"""Gives DiLoCo access to the tensors of a PyTorch module, and checks that every trained parameter is exchanged.

`TorchReplica` implements the `Replica` interface of the `local_steps` package, which reads and writes a worker's local
copy of the model. `Watch` performs the checks.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

import numpy.typing as npt
import torch

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.local_steps.replica import TensorEntry, TensorRole
from paramserver.worker.adapters.pytorch.common.exchange import ShareExchange
from paramserver.worker.adapters.pytorch.common.fingerprint import Fingerprint, differing, fingerprints
from paramserver.worker.adapters.pytorch.common.module_tensors import DTYPES, ModuleTensors
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, local_part
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.types.tensors import Array

log = logging.getLogger("paramserver.diloco")

OUTSIDE = "the inner optimizer trains a parameter that is not in net, so it would never be exchanged"
OUTSIDE_HINT = "pass a module that contains all parameters, such as a torch.nn.ModuleDict"


class TorchReplica:
    """Reads and writes the tensors of a module as NumPy arrays."""

    def __init__(self, tensors: ModuleTensors, group: TorchGroup) -> None:
        """Describe each tensor of the module. Raises InvalidArgument if a tensor's type cannot be exchanged."""
        self._tensors, self._group = tensors, group
        self.entries: dict[str, TensorEntry] = {}
        for name in tensors:
            tensor = tensors[name]
            role = (
                TensorRole.BUFFER
                if name in tensors.buffers
                else TensorRole.TRAINED
                if tensor.requires_grad
                else TensorRole.FROZEN
            )
            if (role is TensorRole.TRAINED and tensor.dtype not in DTYPES) or (
                role is TensorRole.BUFFER and tensor.is_complex()
            ):
                received = str(tensor.dtype).removeprefix("torch.")
                raise InvalidArgument(f"tensor {name!r}: expected float32, bfloat16 or float16, received {received}")
            if role is not TensorRole.FROZEN and tensor.layout is not torch.strided:
                raise InvalidArgument(f"tensor {name!r}: expected a dense tensor, received {tensor.layout}")
            self.entries[name] = TensorEntry(tuple(tensor.shape), role, tuple(tensors.aliases[name]))

    def read(self, name: str) -> npt.NDArray[Any]:
        whole = self._group.gather(self._tensors[name])
        assert whole is not None, "a group reads parts"
        return whole.to(_exchanged_as(whole), copy=True).numpy()

    def write(self, name: str, values: Array) -> None:
        self._group.scatter(self._tensors[name], torch.as_tensor(values))

    def round_to_dtype(self, name: str, values: Array) -> None:
        _round(values, self._tensors[name].dtype)

    def parts(self, share: Share, names: Mapping[str, str]) -> _Parts:
        return _Parts(self._tensors, ShareExchange(self._group, self._tensors, share, names))

    def fingerprint(self, name: str) -> bytes:
        whole = self._group.gather(self._tensors[name])
        if whole is None:
            return b""
        # Round to bfloat16 first, so that float32 and bfloat16 copies of the same frozen weights get the same digest.
        values = whole.to_dense().bfloat16() if whole.is_floating_point() else whole.to_dense()
        return digest([bytes_of(values).numpy().data])


class _Parts:
    """Reads and writes only the part of each tensor that this process of a group exchanges with the servers."""

    def __init__(self, tensors: ModuleTensors, exchange: ShareExchange) -> None:
        self._tensors, self._exchange = tensors, exchange

    def read(self, name: str) -> npt.NDArray[Any]:
        part = torch.empty(
            self._exchange.part_size(name), dtype=_exchanged_as(self._tensors[name]), device="cpu"
        ).numpy()
        self._exchange.read({name: part})
        return part

    def write(self, name: str, values: Array) -> None:
        self._exchange.write({name: values})

    def round_to_dtype(self, name: str, values: Array) -> None:
        _round(values, self._tensors[name].dtype)


def _exchanged_as(tensor: torch.Tensor) -> torch.dtype:
    return torch.float32 if tensor.is_floating_point() else torch.int64


def _round(values: Array, dtype: torch.dtype) -> None:
    if dtype is not torch.float32:
        view = torch.from_numpy(values)
        view.copy_(view.to(dtype))


class Watch:
    """Detects changes that would silently make this worker's model differ from the model of the run."""

    def __init__(self, tensors: ModuleTensors, inner: torch.optim.Optimizer, exchanged: Collection[str]) -> None:
        self._tensors, self._inner = tensors, inner
        self._shared = {name: one for name, one in tensors.parameters.items() if name in exchanged}
        self._shared_ids = set(map(id, self._shared.values()))
        self._names = {id(one): name for name, one in tensors.parameters.items()}
        self._before: dict[str, Fingerprint] = {}
        """The fingerprints of all parameters, taken at construction or just before `load_state_dict` runs.

        The next local step compares the parameters with these fingerprints, and then clears them.
        """
        self._loaded = False
        self._remember()
        modules = tensors.module.modules()
        self._hooks = [module.register_load_state_dict_pre_hook(self._loading) for module in modules]

    def _loading(self, *_: Any) -> None:
        self._loaded = True
        self._remember()

    def _remember(self) -> None:
        if not self._before:
            self._before = fingerprints({name: local_part(one) for name, one in self._tensors.parameters.items()})

    def accept(self) -> None:
        """Forget the fingerprints of the exchanged parameters, which were just set to the run's weights."""
        self._before = {name: known for name, known in self._before.items() if name not in self._shared}

    def before_step(self) -> None:
        """Check the parameters before a local step.

        Raises:
            FailedPrecondition: Weights were loaded after DiLoCo was created, or the step would train a parameter that
                is not exchanged.
        """
        parameters = self._tensors.parameters
        changed = differing(self._before, {name: local_part(parameters[name]) for name in self._before})
        if changed and self._loaded:
            raise FailedPrecondition(
                f"parameter {changed[0]!r} was loaded after DiLoCo was created, which the run would mistake for the "
                "result of local steps",
                "load weights before you create DiLoCo, under a new name; diloco.reset() undoes the change",
            )
        if changed:  # Only warn, because clamping and Embedding(max_norm=) change parameters on purpose.
            log.warning(
                "parameter %r was changed before the first local step, and the change is contributed as if it had "
                "been learned; set initial weights before you create DiLoCo",
                changed[0],
            )
        self._before, self._loaded = {}, False
        for group in self._inner.param_groups:
            for parameter in group["params"]:
                if id(parameter) not in self._shared_ids and parameter.grad is not None and parameter.numel():
                    raise self._not_exchanged(self._names.get(id(parameter)))

    def before_exchange(self) -> None:
        """Raise FailedPrecondition if the module's structure has changed, or a trainable parameter is not exchanged.

        `before_step` checks only the parameters of the inner optimizer, but the script may have other optimizers too.
        """
        self._tensors.check_unchanged()
        for name, parameter in self._tensors.parameters.items():
            if name not in self._shared and parameter.requires_grad:
                raise self._not_exchanged(name)

    @staticmethod
    def _not_exchanged(name: str | None) -> FailedPrecondition:
        if name is None:
            return FailedPrecondition(OUTSIDE, OUTSIDE_HINT)
        return FailedPrecondition(
            f"parameter {name!r} was frozen when the run was created and is trained now, but it is not exchanged",
            "create DiLoCo, under a new name, while every parameter that you will ever train requires a gradient; "
            "you can then freeze and unfreeze them freely",
        )

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
