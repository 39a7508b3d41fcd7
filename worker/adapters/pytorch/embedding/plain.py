"""Turns a model with tables on the servers into one that holds its rows, with TorchRec's or PyTorch's own modules."""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import torch

from paramserver.errors import InvalidArgument
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.keys import hashed, initial_rows
from paramserver.numerics.tables.spec import MEMBER_BITS, ROWS_MAX, TableSpec
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch.embedding.collections import EmbeddingBagCollection, _Collection
from paramserver.worker.adapters.pytorch.embedding.conversion import tables_of
from paramserver.worker.adapters.pytorch.embedding.modules import EmbeddingBag, TableModule, look_up, tables_in
from paramserver.worker.adapters.pytorch.embedding.omitted_rows import without_rows
from paramserver.worker.adapters.pytorch.embedding.sparse_features import read_features
from paramserver.worker.checkpoint.table_import import from_export, open_export
from paramserver.worker.checkpoint.tables import SPECS, TABLES
from paramserver.worker.tables.names import with_members

CHUNK_ROWS = 1 << 16


def to_plain(module: torch.nn.Module, export: str | os.PathLike[str] | None = None) -> torch.nn.Module:
    """Return a copy of a model that holds all its rows, and predicts the same without paramserver.

    Collections become TorchRec's, and `Embedding` and `EmbeddingBag` become those of `torch.nn`. A key without a
    stored row gets its initial value. A collection that may be called with a dict keeps a small adapter for that, so
    unpickling it needs paramserver.

    Args:
        module: A model with paramserver's embedding modules. Without `export`, it must be connected to its tables by
            an open `DistributedOptimizer` or by `attach_tables`.
        export: A safetensors file that was saved with `weights_only=True`. It supplies the dense weights too.

    Raises:
        InvalidArgument: The module has no tables, a table accepts any key, or the export does not fit the module.
        FailedPrecondition: There is no export, and the module is not connected.
        CheckpointError: The export is corrupt or lacks a table.
    """
    if not (stored := tables_in(module)):
        raise InvalidArgument("the module has no tables on the servers", "pass a TorchRec model to convert_collections")
    names, new = {one: name for name, one in stored.items()}, dict[int, Any]()

    def matrix(table: TableModule, number: int, size: int | None) -> torch.Tensor:
        name = table._names(names[table])[number]
        if size is None:
            cause = f"table {name!r} accepts any key, so its rows do not form a matrix"
            raise InvalidArgument(cause, "read its keys and rows with model.tables[name].scan()")
        rows = _served(table, number, size) if export is None else _exported(export, stored, names[table], number, size)
        return torch.from_numpy(rows).to(table.touched.device, table.touched.dtype)

    for one in module.modules():
        if isinstance(one, _Collection):
            new[id(one)] = _collection(one, matrix)
        elif isinstance(one, TableModule) and not one._members:
            kind: Any
            kind, own = torch.nn.Embedding, {"scale_grad_by_freq": one.scale_grad_by_freq}
            if isinstance(one, EmbeddingBag):
                kind, own = torch.nn.EmbeddingBag, {"mode": one.mode, "include_last_offset": one.include_last_offset}
            rows, frozen = matrix(one, 0, one.num_embeddings), not one.touched.requires_grad
            new[id(one)] = kind.from_pretrained(rows, frozen, padding_idx=one.padding_idx, **own)
    plain = copy.deepcopy(module, new)  # The memo substitutes the new modules wherever the old ones are referenced.
    if export is not None:
        with import_module("safetensors").safe_open(os.path.expanduser(export), "pt") as file:
            dense = {name: file.get_tensor(name) for name in file.keys() if not name.startswith(TABLES)}  # noqa: SIM118
        if odd := sorted(dense.keys() ^ _dense_state(module).keys()):
            raise InvalidArgument(f"tensor {odd[0]!r} is only in the {'export' if odd[0] in dense else 'module'}")
        plain.load_state_dict(dense, strict=False)
    return plain


def _dense_state(module: torch.nn.Module) -> Mapping[str, Any]:
    with without_rows():
        return module.state_dict()


def _collection(ours: _Collection, matrix: Callable[[TableModule, int, int | None], torch.Tensor]) -> torch.nn.Module:
    try:
        torchrec, meta = import_module("torchrec"), torch.device("meta")
    except ImportError:
        raise InvalidArgument(
            "a collection's plain form needs TorchRec", "pip install 'paramserver[torchrec]'"
        ) from None
    fields = [vars(one._config).copy() for one in ours._tables.values()]
    for own in fields:  # TorchRec's tables are the attributes of a ModuleDict, so it rejects a name such as `items`.
        own["name"] += "_" * hasattr(torch.nn.ModuleDict(), own["name"])
    poolings = [torchrec.PoolingType[one.pop("pooling").upper()] for one in fields]
    if isinstance(ours, EmbeddingBagCollection):
        configs = [torchrec.EmbeddingBagConfig(**one, pooling=how) for one, how in zip(fields, poolings, strict=True)]
        plain = torchrec.EmbeddingBagCollection(configs, ours.is_weighted(), meta)
    else:
        plain = torchrec.EmbeddingCollection(
            [torchrec.EmbeddingConfig(**one) for one in fields], meta, ours._need_indices
        )
    for (name, one), inner in zip(ours._tables.items(), tables_of(plain).values(), strict=True):
        rows = matrix(one._stored, one._number, None if name in ours._unlimited else one.num_embeddings)
        inner.weight, inner.padding_idx = torch.nn.Parameter(rows, one.requires_grad), one.padding_idx
    plain._device = ours.device
    if ours._takes_dicts is not False:
        features = (name for one in fields for name in one["feature_names"])
        plain.forward = partial(_forward, plain, dict(zip(ours._widths, features, strict=True)))
    return plain.train(ours.training)


def _forward(collection: Any, outputs: Mapping[str, str], features: Any) -> Any:
    """Call a TorchRec collection with what ours takes, and return what ours returns. `outputs` names their features."""
    if not isinstance(features, Mapping):
        return type(collection).forward(collection, features)
    batch, bags = read_features(features, set(outputs.values())), hasattr(collection, "embedding_bags")
    # Without pooling, features may differ in batch size. Each is then passed as a single sample.
    arrays = zip(*((one.keys.ravel(), one.lengths if bags else [one.keys.size]) for one in batch.values()), strict=True)
    keys, lengths = (torch.from_numpy(np.concatenate(one)).to(collection.device) for one in arrays)
    given = [one.weights for one in batch.values() if one.weights is not None]
    weights = torch.cat(given).to(next(collection.parameters())) if bags and collection.is_weighted() else None
    jagged = import_module("torchrec").KeyedJaggedTensor(list(batch), keys, weights, lengths)
    found = type(collection).forward(collection, jagged)
    if bags:
        return dict(zip(outputs, found.to_dict().values(), strict=True))
    pairs = zip(outputs.items(), found.values(), strict=True)
    return {name: rows.values().unflatten(0, batch[feature].keys.shape) for (name, feature), rows in pairs}


@torch.no_grad()
def _served(table: TableModule, number: int, size: int) -> Flat:
    rows = np.empty((size, table.embedding_dim), np.float32)
    for start in range(0, size, CHUNK_ROWS):
        keys = np.arange(start, min(size, start + CHUNK_ROWS))
        ((found, values, _),) = look_up({table: keys + (number << MEMBER_BITS)})
        rows[keys] = found.expand(values.float().cpu().numpy())
    return rows


def _exported(path: Any, stored: Mapping[str, TableModule], stored_name: str, number: int, size: int) -> Flat:
    table, metadata = stored[stored_name], open_export(path)[1]
    specs = {name: replace(one._spec(sgd(0.0), name).named(name), max_rows=ROWS_MAX) for name, one in stored.items()}
    own = specs[stored_name].separate[number]
    # An export of release 0.5.0 has no specs. The module's options then define the initial values, as in that release.
    known = {one.name: one for one in map(TableSpec.from_json, json.loads(metadata.get(SPECS, "[]")))}
    earlier = with_members(known.get(stored_name) or replace(specs[stored_name], members=()), table._names(stored_name))
    rows = initial_rows(known.get(own.name) or earlier.separate[number], hashed(np.arange(size)))
    if table.padding_idx is not None:
        rows[table.padding_idx] = 0
    for keys, values in from_export(path, [replace(own, max_rows=ROWS_MAX)], list(specs.values()))[own.name]():
        if len(outside := keys[(keys < 0) | (keys >= size)]):
            raise InvalidArgument(
                f"the export has the key {outside[0]} for the {size} embeddings of table {own.name!r}"
            )
        rows[keys] = values
    return rows
