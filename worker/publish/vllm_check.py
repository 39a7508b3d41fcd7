"""Checks that weights fit a vLLM model, without changing the model.

Only the model's own `load_weights` knows how it renames, merges and splits tensors. The check therefore runs that
method on a copy of the model on the meta device, and counts the elements that it would write.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from vllm.model_executor.layers.attention import is_deferred_attention_layer
from vllm.model_executor.model_loader.reload.layerwise import _get_original_loader, get_layerwise_info
from vllm.model_executor.model_loader.reload.meta import SKIP_LOAD_TENSORS, SKIP_TENSORS, to_meta_tensor
from vllm.model_executor.model_loader.reload.sanitize import restore_layer_refs

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument

HINT = "vLLM's weights are unchanged; publish all tensors with the names and shapes of the model's checkpoint files"
_aten = torch.ops.aten


def check(model: Any, weights: Iterable[tuple[str, torch.Tensor]], *, strict: bool, ranks: int) -> None:
    """Raise InvalidArgument if `model` cannot load `weights`.

    With `strict`, also raise if a parameter is only partly written or a tensor is only partly read. `ranks` is the
    number of workers among which a tensor can be split.
    """
    empty = _on_meta(model, {})
    with torch.no_grad(), _DryRun(model, ranks) as run:
        try:
            empty.load_weights(run.feed(weights))
        except Exception as error:  # loaders raise anything, including bare assertions
            raise InvalidArgument(f"vLLM cannot load {run.current}: {error!r}"[:500], HINT) from error
    if not strict:
        return
    if run.oversized:
        raise InvalidArgument(f"tensors are larger than vLLM's model expects: {listed(run.oversized, ', ')}", HINT)
    if missing := _incomplete(model, empty, run):
        raise InvalidArgument(f"the version lacks values for {listed(missing, ', ')}", HINT)


def _on_meta(layer: Any, copies: dict[int, Any]) -> Any:
    """Copy the module tree to the meta device.

    vLLM may repack tensors after loading them. Each tensor of the copy gets the form that it had before repacking. vLLM
    restores the same form when it reloads weights.
    """
    if layer is None or id(layer) in copies:
        return copies.get(id(layer))
    made = copies[id(layer)] = object.__new__(type(layer))
    parameters, buffers = get_layerwise_info(layer).restore_metadata
    kept = {name: one for name, one in layer._parameters.items() if name in SKIP_TENSORS and one is not None}

    def fresh(tensors: dict[str, Any]) -> dict[str, Any]:
        empty = {name: restore_layer_refs(to_meta_tensor(one), layer) for name, one in tensors.items()}
        for one in empty.values():  # An earlier reload leaves wrappers around the weight loaders.
            one.weight_loader = _get_original_loader(one)
        return empty

    made.__dict__.update(
        layer.__dict__,
        _parameters={name: None for name, one in layer._parameters.items() if one is None} | fresh(parameters | kept),
        _buffers=layer._buffers | fresh(buffers),
        _non_persistent_buffers_set=copy.copy(layer._non_persistent_buffers_set),
        _modules={name: _on_meta(child, copies) for name, child in layer._modules.items()},
    )
    return made


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage()._cdata)


class _DryRun(TorchDispatchMode):
    """Counts the elements that loaders read and write, and drops writes into the real model."""

    def __init__(self, model: Any, ranks: int) -> None:
        super().__init__()
        self.current = "the version"
        self.oversized: list[str] = []
        self._ranks = ranks
        self._real = {_storage(one) for one in (*model.parameters(), *model.buffers())}
        self._written: dict[int, dict[Any, int]] = defaultdict(dict)
        """The number of elements written, by storage and region. A region that is written twice counts once."""
        self._source = 0
        self._read = 0
        self._padded = False

    def feed(self, weights: Iterable[tuple[str, torch.Tensor]]) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in weights:
            self.current = f"tensor {name!r} of shape {tuple(tensor.shape)}"
            self._source, self._read, self._padded = _storage(tensor), 0, False
            yield name, tensor
            # A loader reads only its rank's share of a tensor. If the shares of all ranks add up to less than the
            # tensor, the tensor is too large. Padded vocabularies and stacked experts are not split evenly, so they
            # cannot be checked in this way.
            even = self._ranks == 1 or not (self._padded or tensor.ndim > 2)
            if even and 0 < self._read * self._ranks < tensor.numel():
                self.oversized.append(f"{name} {tuple(tensor.shape)}")
        self.current = "the version"

    def written(self, tensor: torch.Tensor) -> int:
        return sum(self._written[_storage(tensor)].values())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        target = args[0] if func._schema.is_mutable and args and isinstance(args[0], torch.Tensor) else None
        if target is not None and func.overloadpacket in (_aten.copy_, _aten.fill_, _aten.zero_):
            region = (target.storage_offset(), tuple(target.shape), target.stride())
            self._written[_storage(target)][region] = target.numel()
            if func.overloadpacket is not _aten.copy_:
                self._padded = True
            elif args[1].numel() != target.numel():  # vLLM rejects broadcasting during a reload
                raise ValueError(f"expected shape {tuple(target.shape)}")
            elif _storage(args[1]) == self._source:
                self._read += target.numel()
        if target is not None and _storage(target) in self._real:
            return target
        return func(*args, **(kwargs or {}))


def _incomplete(model: Any, empty: Any, run: _DryRun) -> list[str]:
    """Return the names of the tensors that a reload would leave with old or uninitialized values."""
    real = dict(model.named_parameters(remove_duplicate=False))
    missing: dict[str, Any] = {}
    complete = set()
    for prefix, layer in empty.named_modules():
        # The scales of an attention layer are optional, so they are never missing.
        if is_deferred_attention_layer(layer):
            continue
        tensors = dict(layer.named_parameters(prefix, recurse=False))
        # If a reload writes any parameter of a layer, vLLM also reallocates the layer's buffers. The version must then
        # supply values for those buffers too.
        if any(map(run.written, tensors.values())):
            optional = layer._non_persistent_buffers_set | SKIP_LOAD_TENSORS
            buffers = layer.named_buffers(prefix, recurse=False)
            tensors |= {name: one for name, one in buffers if name.rpartition(".")[2] not in optional}
        for name, tensor in tensors.items():
            # Tied parameters share their memory, so writing one of them completes all of them.
            tie = real[name].data_ptr() if name in real and real[name].numel() else name
            if run.written(tensor) >= getattr(tensor, "weight_loader_numel", tensor.numel()):
                complete.add(tie)
            else:
                missing[name] = name if run.written(tensor) else tie
    return [name for name, tie in missing.items() if tie not in complete]
