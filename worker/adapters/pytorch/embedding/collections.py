"""Defines `EmbeddingBagCollection` and `EmbeddingCollection`, which look up many tables in one exchange.

Tables of equal width share one *stored table* on the servers, so every stage of a step handles their rows in one pass.
The upper 32 bits of a stored key identify the table (T6 shared-tables). A table that accepts any int64 has no bits to
spare, so it is stored alone. So is a table with a limit, expiry or optimizer of its own. Each
stored table is an `Embedding` submodule, which `DistributedOptimizer` trains.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, NamedTuple, Self

import numpy as np
import torch

from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.keys import Distinct, Keys
from paramserver.numerics.tables.spec import MEMBER_BITS, ROWS_MAX
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.staging import to_device
from paramserver.worker.adapters.pytorch.embedding.modules import Embedding, expanded, look_up
from paramserver.worker.adapters.pytorch.embedding.omitted_rows import OmittedRows
from paramserver.worker.adapters.pytorch.embedding.sparse_features import Feature, read_features, unpadded
from paramserver.worker.tables.names import shared_name
from paramserver.worker.types.table_spec import table

_UNWEIGHTED = (
    "the batch has weights, which this collection ignores, although TorchRec applies them under "
    "DistributedModelParallel; create the collection with is_weighted=True, or remove the weights"
)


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
    padding: int | None


_ALONE = ("max_rows", "expire_after_steps")
"""The options that a table can have only if it is stored alone."""
_PER_MEMBER = ("init_scale", "seed", "padding_idx")


class CollectionTable:
    """One table of a collection, as in `collection.embedding_bags["user"]`."""

    def __init__(self, stored: Embedding, config: _Config, padding_idx: int | None) -> None:
        self._stored, self._config, self._number = stored, config, stored._members.index(config.name)
        self.num_embeddings, self.embedding_dim, self.padding_idx = (
            config.num_embeddings,
            config.embedding_dim,
            padding_idx,
        )

    @property
    def requires_grad(self) -> bool:
        return self._stored.touched.requires_grad and self._number not in self._stored._frozen

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Freeze or unfreeze only this table."""
        stored, everyone = self._stored, frozenset(range(len(self._stored._members)))
        frozen = stored._frozen if stored.touched.requires_grad else everyone
        frozen = frozen - {self._number} if requires_grad else frozen | {self._number}
        stored._frozen = frozenset() if frozen == everyone else frozen
        stored.touched.requires_grad_(frozen != everyone)
        return self

    def __getattr__(self, name: str) -> Any:
        hint = "; its rows are on the servers, so use optimizer.model.tables[name] or paramserver.torch.to_plain"
        raise AttributeError(f"a table of a collection has no attribute {name!r}" + hint * (name == "weight"))


class _Collection(torch.nn.Module):
    _pooling = False
    _takes_dicts: bool | None = None
    """Whether the model passes dicts of plain tensors, or None until that is known."""

    def __init__(self, tables: Iterable[Any], device: Any, any_key: bool | Collection[str], **options: Any) -> None:
        super().__init__()
        given = list(tables)
        configs = [_config(one, initialized=_has_scale(options, one)) for one in given]
        self._configs = [own if isinstance(one, Mapping) else one for one, own in zip(given, configs, strict=True)]
        names = [one.name for one in configs]
        if not names or len(set(names)) < len(names):
            raise InvalidArgument(f"tables named {names}", "pass at least one table, and give each its own name")
        self._unlimited = unlimited = set(names if any_key is True else any_key or ())
        check_named({"any_key": dict.fromkeys(unlimited)} | options, names)
        self._features = Counter(feature for one in configs for feature in one.feature_names)
        own = {name: options_of(options, name) for name in names}
        groups: dict[int | str, list[_Config]] = {}
        for one in configs:
            special = {key for key in own[one.name] if isinstance(options[key], Mapping) and key not in _PER_MEMBER}
            special |= own[one.name].keys() & {*_ALONE, *([] if self._pooling else ["padding_idx"])}
            groups.setdefault(one.name if special or one.name in unlimited else one.embedding_dim, []).append(one)
        self._outputs: dict[Embedding, list[_Output]] = {}
        self._tables: dict[str, CollectionTable] = {}
        device = None if device is None or torch.device(device).type == "meta" else device
        paddings = {one.name: _padding(one, own[one.name].pop("padding_idx", None), unlimited) for one in configs}
        for group in groups.values():
            ordered, dim = sorted(group, key=lambda one: one.name), group[0].embedding_dim
            members = [one.name for one in ordered]
            name = members[0] if len(group) == 1 else shared_name(dim, members)
            common = (
                own[name]
                if len(group) == 1
                else {key: one for key, one in options.items() if not isinstance(one, Mapping)}
            )
            sized: dict[str, Any] = {"max_rows": sum(one.num_embeddings for one in group)} | _seeded(common, name)
            sized["padding_idx"] = None if self._pooling else paddings.get(name)
            self._modules[name] = stored = Embedding(None, dim, device=device, **sized)
            stored._members = members
            if self._pooling:
                stored._bag_padding = {one: key for one in members if (key := paddings[one]) is not None}
            for one in ordered if len(group) > 1 else ():
                start = {key: value for key, value in _seeded(own[one.name], one.name).items() if key in _PER_MEMBER}
                stored._shared = (*stored._shared, table(dim, sgd(0.0), max_rows=one.num_embeddings, **start))
            self._tables |= {one.name: CollectionTable(stored, one, paddings[one.name]) for one in group}
            self._outputs[stored] = [
                _Output(
                    self._name(feature, one),
                    feature,
                    one,
                    members.index(one.name) << MEMBER_BITS,
                    limit,
                    paddings[one.name] if self._pooling else None,
                )
                for one in group
                for limit in [None if one.name in unlimited else one.num_embeddings]
                for feature in one.feature_names
            ]
        self._tables = {name: self._tables[name] for name in names}
        self._widths = {self._name(name, one): one.embedding_dim for one in configs for name in one.feature_names}

    @property
    def device(self) -> torch.device:
        """The device of the output."""
        return next(iter(self._outputs)).touched.device

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Freeze or unfreeze all tables. Raises nothing."""
        for one in self._tables.values():
            one.requires_grad_(requires_grad)
        return self

    def _bags(self, features: Any) -> dict[Embedding, list[Feature]]:
        """Return the feature of each output, by stored table. A bag's padding keys are left out."""
        if isinstance(features, torch.fx.Proxy):
            hint = "use TrainPipelineBase or a plain loop, with paramserver.torch.prefetch_rows(loader, module)"
            raise InvalidArgument("a collection cannot be traced by torch.fx, as TrainPipelineSparseDist does", hint)
        batch = read_features(features, self._features)
        self.__dict__["_takes_dicts"] = self._takes_dicts or isinstance(features, Mapping)
        return {
            stored: [unpadded(batch[one.feature], one.padding) for one in own] for stored, own in self._outputs.items()
        }

    def _split(self, stored: Embedding, parts: Sequence[torch.Tensor], idle: set[int]) -> Sequence[torch.Tensor]:
        """Let the backward pass add the members with no gradient in any of their `parts` to `idle`."""

        def note(gradients: Sequence[torch.Tensor | None]) -> None:
            used = {
                one.offset >> MEMBER_BITS
                for one, own in zip(self._outputs[stored], gradients, strict=True)
                if own is not None
            }
            idle.clear()
            idle.update(set(range(len(stored._members))) - used)

        if stored._shared and parts[0].grad_fn is not None:
            parts[0].grad_fn.register_prehook(note)
        return parts

    def _name(self, feature: str, table: _Config) -> str:
        return feature if self._features[feature] == 1 else f"{feature}@{table.name}"

    def _keys(self, bags: Mapping[Embedding, list[Feature]]) -> dict[Embedding, Keys]:
        """Return the keys for each stored table, in the order of its outputs."""
        found = {}
        for stored, outputs in self._outputs.items():
            parts = [one.keys.ravel() for one in bags[stored]]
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
        # Another collection may group its tables differently, so their entries have other names.
        unexpected: list[str] = arguments[-2]
        unexpected[:] = [key for key in unexpected if not isinstance(state_dict.get(key), OmittedRows)]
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
        for stored, keys in self._keys(self._bags(features)).items():
            stored.__dict__.update(_announced=keys, _looks_ahead=False)


class EmbeddingBagCollection(_Collection):
    """A replacement for `torchrec.EmbeddingBagCollection` whose rows are stored on the servers."""

    _pooling = True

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
            **table: `optimizer`, `init_scale` and the other options of `Embedding`. A value applies to each
                table, and a dict by table name applies to those tables.

        Raises:
            InvalidArgument: An argument is invalid or not supported.
        """
        super().__init__(tables, device, any_key, **table)
        self._is_weighted = is_weighted
        if is_weighted and any(one.table.pooling != "sum" for own in self._outputs.values() for one in own):
            raise InvalidArgument("is_weighted is not supported with mean pooling", "use sum pooling")

    @property
    def embedding_bags(self) -> Mapping[str, CollectionTable]:
        """The tables by name. `requires_grad_(False)` freezes one of them."""
        return self._tables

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
        bags = self._bags(features)
        batch = {
            one.feature: bag for stored in bags for one, bag in zip(self._outputs[stored], bags[stored], strict=True)
        }
        if len(sizes := {len(one.lengths): name for name, one in batch.items()}) > 1:
            found = listed((f"{name!r} has {size} samples" for size, name in sizes.items()), ", ")
            raise InvalidArgument(f"the features differ in batch size: {found}", "pass one length per sample")
        if self._is_weighted and (bare := [name for name, one in batch.items() if one.weights is None]):
            raise InvalidArgument(f"feature {bare[0]!r} has no weights, but is_weighted is set", "pass its weights")
        if not self._is_weighted and any(one.weights is not None for one in batch.values()):
            warnings.warn(_UNWEIGHTED, stacklevel=1)
        idle = {stored: set[int]() for stored in bags}
        pooled = [
            self._pooled(self._outputs[stored], bags[stored], keys, rows)
            for stored, (keys, rows, _) in zip(bags, look_up(self._keys(bags), idle), strict=True)
        ]
        if len(pooled) == 1 and not isinstance(features, Mapping):
            values = pooled[0].flatten(1)
        else:
            names = (one.name for outputs in self._outputs.values() for one in outputs)
            parts = (
                self._split(stored, rows.unbind(1), idle[stored]) for stored, rows in zip(bags, pooled, strict=True)
            )
            by_name = dict(zip(names, (one for own in parts for one in own), strict=True))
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

    @property
    def embeddings(self) -> Mapping[str, CollectionTable]:
        """The tables by name. `requires_grad_(False)` freezes one of them."""
        return self._tables

    def embedding_dim(self) -> int:
        """Return the width of the tables. Raises InvalidArgument if they differ in width."""
        if len(widths := set(self._widths.values())) > 1:
            raise InvalidArgument(f"the tables have the widths {sorted(widths)}", "use embedding_configs()")
        return widths.pop()

    def embedding_names_by_table(self) -> list[list[str]]:
        """Return the names of each table's outputs. Raises nothing."""
        return [[self._name(name, one) for name in one.feature_names] for one in self._configs]

    def need_indices(self) -> bool:
        """Return whether each `JaggedTensor` has its keys as its weights. Raises nothing."""
        return self._need_indices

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
        bags, found = self._bags(features), {}
        idle = {stored: set[int]() for stored in bags}
        for stored, (keys, rows, _) in zip(bags, look_up(self._keys(bags), idle), strict=True):
            parts = expanded(keys, rows, keys.inverse.shape).split([one.keys.size for one in bags[stored]])
            for one, bag, part in zip(
                self._outputs[stored], bags[stored], self._split(stored, parts, idle[stored]), strict=True
            ):
                found[one.name] = values = part.unflatten(0, bag.keys.shape).clone()
                if not isinstance(features, Mapping):
                    given = features.to_dict()[one.feature].to(rows.device)
                    found[one.name] = type(given)(
                        values, given.values() if self._need_indices else None, given.lengths()
                    )
        return {name: found[name] for name in self._widths}


def options_of(options: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the options that apply to one table."""
    found = {key: one.get(name) if isinstance(one, Mapping) else one for key, one in options.items()}
    return {key: one for key, one in found.items() if one is not None}


def check_named(options: Mapping[str, Any], names: Collection[str]) -> None:
    """Raise InvalidArgument if an option that is given by table names an unknown table."""
    for key, one in options.items():
        if isinstance(one, Mapping) and (unknown := one.keys() - set(names)):
            raise InvalidArgument(f"{key}: there is no table {min(unknown)!r}", f"the tables are {listed(names, ', ')}")


def _has_scale(options: Mapping[str, Any], config: Any) -> bool:
    return "init_scale" in options_of(options, getattr(config, "name", ""))


def _seeded(options: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Vary the seed by name, because tables with equal seeds would have equal initial rows."""
    return {**options, **({} if options.get("seed") is None else {"seed": options["seed"] ^ crc32c(name.encode())})}


def _padding(config: _Config, key: int | None, unlimited: Collection[str]) -> int | None:
    if key is None or config.name in unlimited:
        return key
    if not -config.num_embeddings <= key < config.num_embeddings:
        raise InvalidArgument(
            f"padding_idx {key} is not within the {config.num_embeddings} embeddings of {config.name!r}"
        )
    return key % config.num_embeddings


def _config(given: Any, *, initialized: bool = False) -> _Config:
    """Validate a table's configuration. `initialized` means that the initial rows do not depend on `init_fn`."""
    try:
        if isinstance(given, Mapping):
            config = _Config(**given)
        else:
            given.feature_names = given.feature_names or [given.name]  # TorchRec's models expect this side effect.
            pooling = given.pooling.name.lower() if hasattr(given, "pooling") else "sum"
            config = _Config(given.name, given.num_embeddings, given.embedding_dim, given.feature_names, pooling)
            # TorchRec's default is uniform within 1 / sqrt(n), where n may be an earlier `num_embeddings`.
            ends = getattr(given.init_fn, "keywords", {})
            size = ends["b"] ** -2 if ends.keys() == {"a", "b"} and -ends["a"] == ends["b"] > 0 else 0.5
            ranged = given.weight_init_min is not None or given.weight_init_max is not None
            if not initialized and (ranged or not math.isclose(size, round(size))):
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
