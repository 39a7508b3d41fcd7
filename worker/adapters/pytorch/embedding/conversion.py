"""Replaces TorchRec's collections in a model with ours. Whatever it cannot preserve, it rejects by name."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.embedding.collections import (
    EmbeddingBagCollection,
    EmbeddingCollection,
    _Collection,
    _config,
    _has_scale,
    check_named,
    options_of,
)

_ROWS = "_paramserver_rows"


def convert_collections(module: torch.nn.Module, **options: Any) -> torch.nn.Module:
    """Replace TorchRec's `EmbeddingBagCollection` and `EmbeddingCollection` modules with those of paramserver.

    A new model starts with each table's current rows, unless that table is on the meta device.

    Args:
        module: A model such as `torchrec.models.dlrm.DLRM`. Convert it before you create its optimizer.
        **options: `any_key` and the table options of `EmbeddingBagCollection`.

    Returns:
        `module`, or its replacement if it is itself a collection.

    Raises:
        InvalidArgument: The module has no such collection, or a collection has a setting that is not supported.
    """
    torchrec = sys.modules.get("torchrec")
    kinds = (torchrec.EmbeddingBagCollection, torchrec.EmbeddingCollection) if torchrec else ()
    users = defaultdict(list)
    for path, one in module.named_modules():
        if type(one).__name__.startswith("ManagedCollision"):
            hint = "use a plain collection on the meta device, and pass any_key=True to store the raw IDs"
            raise InvalidArgument(f"{path or 'the module'} uses managed collisions, which are not supported", hint)
        if isinstance(one, kinds) and type(one) not in kinds:
            raise InvalidArgument(f"{path or 'the module'} is a subclass of a collection", "let it contain one instead")
        for name, tensor in (*one.named_parameters(path, False), *one.named_buffers(path, False)):
            users[_memory(tensor)].append(name)
    if not (old := [one for one in module.modules() if type(one) in kinds]):
        raise InvalidArgument("the module has no TorchRec collection to convert", "pass the model before it is sharded")
    tables = [pair for one in old for pair in tables_of(one).items()]
    places = defaultdict(list)
    for path, one in module.named_modules(remove_duplicate=False):
        places[one].append(path)
    for name, one in tables:
        paths = places[one]
        inside = next(places[other] for other in old if one in other.modules())
        if len(users[_memory(one.weight)]) > 1 or len(paths) > len(inside):
            names = " and ".join(dict.fromkeys([*users[_memory(one.weight)], *(f"{path}.weight" for path in paths)]))
            hint = "give one table several feature_names, score with looked-up rows, or use a separate matrix"
            raise InvalidArgument(f"table {name!r} is shared as {names}, and the conversion would untie it", hint)
    any_key = options.pop("any_key", False)
    options["any_key"] = dict.fromkeys([name for name, _ in tables] if any_key is True else any_key or (), True)
    check_named(options, [name for name, _ in tables])
    new = {one: _converted(one, options) for one in old}
    for one in (*old, *(table for _, table in tables)):
        one.register_forward_pre_hook(_reject_old)
    for _, one in tables:  # Training does not update these rows, so an earlier reference must not be able to read them.
        vars(one)[_ROWS] = _rows_of(one)
        one.weight = torch.nn.Parameter(one.weight.to("meta"), one.weight.requires_grad)
    for path, one in list(module.named_modules(remove_duplicate=False)):
        if path and one in new:
            module.set_submodule(path, new[one])
    return new.get(module, module)


def tables_of(collection: Any) -> dict[str, Any]:
    return dict(collection.embedding_bags if hasattr(collection, "embedding_bags") else collection.embeddings)


def _rows_of(table: Any) -> Any:
    """Return the rows that a TorchRec table had before its first conversion."""
    return vars(table).get(_ROWS, table.weight)


def _memory(tensor: torch.Tensor) -> int:
    return id(tensor) if tensor.is_meta or tensor.layout is not torch.strided else tensor.data_ptr() or id(tensor)


def _reject_old(*_: Any) -> None:
    raise FailedPrecondition(
        "this TorchRec collection was converted, so it no longer has the trained rows",
        "call the collection in the module that convert_collections returned, not an earlier reference to it",
    )


def _converted(old: Any, given: Mapping[str, Any]) -> _Collection:
    bags, tables = hasattr(old, "embedding_bags"), tables_of(old)
    options = {
        key: {name: one[name] for name in tables if name in one} if isinstance(one, Mapping) else one
        for key, one in given.items()
    }
    any_key = options.pop("any_key")
    if paddings := {name: one.padding_idx for name, one in tables.items() if one.padding_idx is not None}:
        options["padding_idx"] = {
            name: paddings.get(name, options_of(given, name).get("padding_idx")) for name in tables
        }
    for name, one in tables.items():
        hooks = (own for part in (old, one) for own in (part._forward_hooks, part._forward_pre_hooks))
        for found, what, hint in (
            (
                hasattr(_rows_of(one), "_optimizer_classes"),
                "an optimizer in its backward pass",
                "remove apply_optimizer_in_backward, and pass optimizer= to convert_collections",
            ),
            (one.max_norm is not None or one.scale_grad_by_freq, "max_norm or scale_grad_by_freq", "remove it"),
            (
                any(hook is not _reject_old for own in hooks for hook in own.values()),
                "a forward hook",
                "register it after the conversion",
            ),
            (
                name in any_key and not _rows_of(one).is_meta,
                "rows for the keys from 0, which would fill a table with any_key",
                "create the collection on the meta device, and give pretrained rows to the optimizer as initial_rows",
            ),
        ):
            if found:
                raise InvalidArgument(f"table {name!r} has {what}", hint)
    rows = {name: _rows_of(one).detach() for name, one in tables.items() if not _rows_of(one).is_meta}
    configs = old.embedding_bag_configs() if bags else old.embedding_configs()
    plain = [vars(_config(one, initialized=one.name in rows or _has_scale(options, one))) for one in configs]
    device = next((one.device for one in rows.values()), None)
    new: _Collection
    if bags:
        new = EmbeddingBagCollection(plain, old.is_weighted(), device, any_key=any_key, **options)
    else:
        new = EmbeddingCollection(plain, device, old.need_indices(), any_key=any_key, **options)
    new._configs, new._takes_dicts = configs, False
    for stored in new._outputs:
        stored._blocks = {name: rows[name] for name in stored._members if name in rows}
    for name, one in tables.items():
        new._tables[name].requires_grad_(one.weight.requires_grad)
    return new.train(old.training)
