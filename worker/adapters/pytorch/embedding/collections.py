"""Defines `EmbeddingBagCollection` and `EmbeddingCollection`, which look up many tables in one exchange.

Tables of equal width share one *stored table* on the servers, so every stage of a step handles their rows in one pass.
The upper 32 bits of a stored key identify the table (T6 shared-tables). A table that accepts any int64 has no bits to
spare, so it is stored alone. Each stored table is an `Embedding` submodule, which `DistributedOptimizer` trains.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
import torch

from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.numerics.tables.keys import Distinct, Keys
from paramserver.numerics.tables.spec import ROWS_MAX
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.staging import to_device
from paramserver.worker.adapters.pytorch.embedding.modules import Embedding, expanded, look_up
from paramserver.worker.adapters.pytorch.embedding.sparse_features import Feature, read_features
from paramserver.worker.errors import InvalidArgument


@dataclass
class _Config:
    """The fields that a table given as a dict can have. TorchRec's configurations have the same names."""

    name: str
    num_embeddings: int
    embedding_dim: int
    feature_names: list[str] = field(default_factory=list)
    pooling: str = "sum"


class _Output(NamedTuple):
    """One feature of one table. `offset` is added to its keys, and a `limit` of None allows any key."""

    name: str
    feature: str
    table: _Config
    offset: int
    limit: int | None


class _Collection(torch.nn.Module):
    def __init__(self, tables: Iterable[Any], device: Any, any_key: bool | Collection[str], **options: Any) -> None:
        super().__init__()
        given = list(tables)
        configs = [_config(one) for one in given]
        self._configs = [own if isinstance(one, Mapping) else one for one, own in zip(given, configs, strict=True)]
        names = [one.name for one in configs]
        if not names or len(set(names)) < len(names):
            raise InvalidArgument(f"tables named {names}", "pass at least one table, and give each its own name")
        unlimited = set(names if any_key is True else any_key or ())
        if unknown := unlimited - set(names):
            raise InvalidArgument(f"any_key: there is no table {min(unknown)!r}", "pass True, or a list of table names")
        self._features = Counter(feature for one in configs for feature in one.feature_names)
        groups: dict[int | str, list[_Config]] = {}
        for one in configs:
            groups.setdefault(one.name if one.name in unlimited else one.embedding_dim, []).append(one)
        self._outputs: dict[Embedding, list[_Output]] = {}
        device = None if device is None or torch.device(device).type == "meta" else device
        for group in groups.values():
            members, dim = sorted(one.name for one in group), group[0].embedding_dim
            # The name depends on the members, so that other tables can never be mistaken for the stored ones.
            name = members[0] if len(group) == 1 else f"width{dim}-{crc32c(repr(members).encode()):08x}"
            sized = {"max_rows": sum(one.num_embeddings for one in group)} | options
            if options.get("seed") is not None:  # Stored tables with equal seeds would have equal initial rows.
                sized["seed"] ^= crc32c(name.encode())
            self._modules[name] = stored = Embedding(None, dim, device=device, **sized)
            stored._members = members
            self._outputs[stored] = [
                _Output(self._name(feature, one), feature, one, members.index(one.name) << 32, limit)
                for one in group
                for limit in [None if one.name in unlimited else one.num_embeddings]
                for feature in one.feature_names
            ]
        self._widths = {self._name(name, one): one.embedding_dim for one in configs for name in one.feature_names}

    def _name(self, feature: str, table: _Config) -> str:
        return feature if self._features[feature] == 1 else f"{feature}@{table.name}"

    def _keys(self, features: Mapping[str, Feature]) -> dict[Embedding, Keys]:
        """Return the keys for each stored table, in the order of its outputs."""
        found = {}
        for stored, outputs in self._outputs.items():
            parts = [features[one.feature].keys.ravel() for one in outputs]
            keys, counts = np.concatenate(parts), [len(part) for part in parts]
            if outputs[0].limit is not None:
                limits = np.array([one.limit for one in outputs], np.uint64).repeat(counts)
                if (outside := keys.view(np.uint64) >= limits).any():
                    one = outputs[np.cumsum(counts).searchsorted(outside.argmax(), "right")]
                    raise IndexError(
                        f"key {keys[outside][0]} of feature {one.feature!r} is out of range for the {one.limit} "
                        f"embeddings of table {one.table.name!r}; raise num_embeddings, or list it in any_key"
                    )
                keys += np.repeat([one.offset for one in outputs], counts)
            found[stored] = keys
        return found

    def _load_from_state_dict(self, state_dict: Mapping[str, Any], prefix: str, *arguments: Any) -> None:
        """Reject TorchRec's rows, which `strict=False` would otherwise drop."""
        super()._load_from_state_dict(state_dict, prefix, *arguments)
        rows = (key for key in state_dict if key.startswith((f"{prefix}embedding_bags.", f"{prefix}embeddings.")))
        arguments[-1].extend(f"{key} cannot be loaded: load the checkpoint before convert_collections" for key in rows)

    def prefetch(self, features: Any) -> None:
        """Announce the next step's batch, so that the current step returns its rows. Call this before `step()`.

        Results are bit-identical with and without this call. A forward pass with other keys looks them up as usual.

        Args:
            features: The argument of the next step's forward pass.

        Raises:
            InvalidArgument: A feature is missing or malformed.
            IndexError: A key is out of range.
        """
        for stored, keys in self._keys(read_features(features, self._features)).items():
            stored._announced = keys


class EmbeddingBagCollection(_Collection):
    """A replacement for `torchrec.EmbeddingBagCollection` whose rows are stored on the servers."""

    def __init__(
        self,
        tables: Iterable[Any],
        is_weighted: bool = False,
        device: Any = None,
        *,
        any_key: bool | Collection[str] = False,
        **table: Any,
    ) -> None:
        """Configure the tables. This class does not need TorchRec.

        Args:
            tables: TorchRec's table configurations, or dicts with `name`, `num_embeddings`, `embedding_dim`, and
                optionally `feature_names` (by default the table's name) and `pooling` (`"sum"` or `"mean"`).
            is_weighted: Whether to multiply each row by its key's weight in the batch.
            device: The device of the output. `"meta"` means the default device.
            any_key: The names of the tables that accept every int64 as a key, or True for all tables. For these
                tables, `num_embeddings` limits the number of rows.
            **table: `optimizer`, `init_scale` and the other options of `Embedding`. They apply to all tables.

        Raises:
            InvalidArgument: An argument is invalid or not supported.
        """
        super().__init__(tables, device, any_key, **table)
        self._is_weighted = is_weighted
        if is_weighted and any(one.table.pooling != "sum" for own in self._outputs.values() for one in own):
            raise InvalidArgument("is_weighted is not supported with mean pooling", "use sum pooling")

    def embedding_bag_configs(self) -> list[Any]:
        """Return the configurations of the tables. Raises nothing."""
        return self._configs

    def is_weighted(self) -> bool:
        """Return whether the bags are weighted. Raises nothing."""
        return self._is_weighted

    @internals.uncompiled
    def forward(self, features: Any) -> Any:
        """Return one pooled row per feature and sample. An empty bag gives zeros.

        Args:
            features: A `KeyedJaggedTensor`, or a dict by feature name. A value in the dict is a tensor of keys whose
                first dimension is the batch, `(keys, lengths)`, or `(keys, lengths, weights)`. Features that no table
                uses are ignored.

        Returns:
            A `KeyedTensor` for a `KeyedJaggedTensor`, and otherwise a dict of tensors of shape `(batch, width)`.

        Raises:
            InvalidArgument: A feature is missing or malformed.
            IndexError: A key is out of range.
            FailedPrecondition: The module is not connected to its tables.
            DeadlineExceeded: The lookup timed out.
        """
        batch = read_features(features, self._features)
        if len(sizes := {len(one.lengths): name for name, one in batch.items()}) > 1:
            found = listed((f"{name!r} has {size} samples" for size, name in sizes.items()), ", ")
            raise InvalidArgument(f"the features differ in batch size: {found}", "pass one length per sample")
        if self._is_weighted and (bare := [name for name, one in batch.items() if one.weights is None]):
            raise InvalidArgument(f"feature {bare[0]!r} has no weights, but is_weighted is set", "pass its weights")
        pooled = [
            self._pooled(outputs, [batch[one.feature] for one in outputs], keys, rows)
            for outputs, (keys, rows, _) in zip(self._outputs.values(), look_up(self._keys(batch)), strict=True)
        ]
        if len(pooled) == 1 and not isinstance(features, Mapping):
            values = pooled[0].flatten(1)
        else:
            names = (one.name for outputs in self._outputs.values() for one in outputs)
            by_name = dict(zip(names, (one for rows in pooled for one in rows.unbind(1)), strict=True))
            if isinstance(features, Mapping):
                return {name: by_name[name] for name in self._widths}
            values = torch.cat([by_name[name] for name in self._widths], 1)
        return sys.modules["torchrec"].KeyedTensor(list(self._widths), list(self._widths.values()), values)

    def _pooled(self, outputs: list[_Output], bags: list[Feature], keys: Distinct, rows: torch.Tensor) -> torch.Tensor:
        """Pool all features of a stored table at once, and return the shape (batch, features, width)."""
        lengths = np.array([one.lengths for one in bags])
        if not self._is_weighted and (lengths == 1).all():
            by_sample = Distinct(keys.hashes, keys.inverse.reshape(lengths.shape).T.ravel())
            return expanded(by_sample, rows, lengths.shape[::-1])
        starts = (lengths.cumsum() - lengths.ravel()).astype(np.int32)
        positions, offsets = (to_device(torch.from_numpy(one), rows.device) for one in (keys.inverse, starts))
        given = [one.weights for one in bags if one.weights is not None]
        weights = torch.cat(given).to(rows) if self._is_weighted else None
        sums = torch.nn.functional.embedding_bag(positions, rows, offsets, mode="sum", per_sample_weights=weights)
        if any(means := [one.table.pooling == "mean" for one in outputs]):
            divisors = np.where(np.array(means)[:, None], lengths.clip(min=1), 1).reshape(-1, 1)
            sums = sums / to_device(torch.from_numpy(divisors), sums.device, sums.dtype)
        return sums.unflatten(0, lengths.shape).transpose(0, 1)


class EmbeddingCollection(_Collection):
    """A replacement for `torchrec.EmbeddingCollection` whose rows are stored on the servers."""

    def __init__(
        self,
        tables: Iterable[Any],
        device: Any = None,
        need_indices: bool = False,
        *,
        any_key: bool | Collection[str] = False,
        **table: Any,
    ) -> None:
        """Configure the tables. With `need_indices`, each returned `JaggedTensor` has its keys as its weights.

        It otherwise takes the same arguments and raises the same errors as `EmbeddingBagCollection`.
        """
        super().__init__(tables, device, any_key, **table)
        self._need_indices = need_indices

    def embedding_configs(self) -> list[Any]:
        """Return the configurations of the tables. Raises nothing."""
        return self._configs

    @internals.uncompiled
    def forward(self, features: Any) -> dict[str, Any]:
        """Return one row per key. It takes the same features and raises the same errors as `EmbeddingBagCollection`.

        Returns:
            For each feature, a `JaggedTensor` if `features` is a `KeyedJaggedTensor`, and otherwise a tensor of shape
            `keys.shape + (width,)`.
        """
        batch, found = read_features(features, self._features), {}
        for outputs, (keys, rows, _) in zip(self._outputs.values(), look_up(self._keys(batch)), strict=True):
            parts = expanded(keys, rows, keys.inverse.shape).split([batch[one.feature].keys.size for one in outputs])
            for one, part in zip(outputs, parts, strict=True):
                found[one.name] = values = part.unflatten(0, batch[one.feature].keys.shape).clone()
                if not isinstance(features, Mapping):
                    given = features.to_dict()[one.feature].to(rows.device)
                    found[one.name] = type(given)(
                        values, given.values() if self._need_indices else None, given.lengths()
                    )
        return {name: found[name] for name in self._widths}


def convert_collections(module: torch.nn.Module, **options: Any) -> torch.nn.Module:
    """Replace TorchRec's `EmbeddingBagCollection` and `EmbeddingCollection` modules with those of paramserver.

    A new model starts with the modules' current rows, unless they are on the meta device.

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
    if not (new := {one: _converted(one, options) for one in module.modules() if type(one) in kinds}):
        raise InvalidArgument("the module has no TorchRec collection to convert", "pass the model before it is sharded")
    for path, one in list(module.named_modules(remove_duplicate=False)):
        if path and one in new:
            module.set_submodule(path, new[one])
    return new.get(module, module)


def _converted(old: Any, options: Mapping[str, Any]) -> _Collection:
    bags = hasattr(old, "embedding_bags")
    weights = {name: one.weight for name, one in (old.embedding_bags if bags else old.embeddings).items()}
    if any(hasattr(one, "_optimizer_classes") for one in weights.values()):
        hint = "remove apply_optimizer_in_backward, and pass optimizer= to convert_collections"
        raise InvalidArgument("a table has an optimizer in its backward pass", hint)
    if len({one.requires_grad for one in weights.values()}) > 1:
        raise InvalidArgument("only some tables of a collection are frozen", "move them to a collection of their own")
    first, given = next(iter(weights.values())), old.embedding_bag_configs() if bags else old.embedding_configs()
    tables = [vars(_config(one, initialized=not first.is_meta)) for one in given]
    new: _Collection
    if bags:
        new = EmbeddingBagCollection(tables, old.is_weighted(), first.device, **options)
    else:
        new = EmbeddingCollection(tables, first.device, old.need_indices(), **options)
    new._configs = given
    for stored, outputs in () if first.is_meta else new._outputs.items():
        stored._blocks = {one.offset: weights[one.table.name].detach() for one in outputs}
    new.requires_grad_(first.requires_grad)
    return new


def _config(given: Any, *, initialized: bool = False) -> _Config:
    """Validate a table's configuration. `initialized` means that TorchRec has already computed the initial rows."""
    try:
        if isinstance(given, Mapping):
            config = _Config(**given)
        else:
            given.feature_names = given.feature_names or [given.name]  # TorchRec's models expect this side effect.
            pooling = given.pooling.name.lower() if hasattr(given, "pooling") else "sum"
            config = _Config(given.name, given.num_embeddings, given.embedding_dim, given.feature_names, pooling)
            limit = math.sqrt(1 / given.num_embeddings)
            if not initialized and getattr(given.init_fn, "keywords", None) != {"a": -limit, "b": limit}:
                hint = "pass init_scale=, or create TorchRec's collection on the CPU and call convert_collections"
                raise InvalidArgument(f"table {given.name!r} sets init_fn, weight_init_min or weight_init_max", hint)
    except (AttributeError, TypeError) as error:
        hint = "pass TorchRec's configuration, or a dict with name, num_embeddings and embedding_dim"
        raise InvalidArgument(f"table {given!r}: {str(error).removeprefix('_Config.__init__() ')}", hint) from None
    size, features = config.num_embeddings, config.feature_names or [config.name]
    for valid, expected in (
        (isinstance(config.name, str) and config.name and "." not in config.name, "a name without dots"),
        (isinstance(size, Integral) and 0 < size <= ROWS_MAX, f"num_embeddings from 1 to {ROWS_MAX:,}; see any_key"),
        (not isinstance(features, str) and len(set(features)) == len(features), "a list of distinct feature_names"),
        (config.pooling in ("sum", "mean"), "the pooling 'sum' or 'mean'"),
    ):
        if not valid:
            raise InvalidArgument(f"table {vars(config)}", f"expected {expected}")
    config.name, config.feature_names = str(config.name), list(features)
    return config
