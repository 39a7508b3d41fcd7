"""Defines `Embedding` and `EmbeddingBag` modules whose rows are stored in a table on the servers.

A forward pass fetches the row of each distinct key, and then applies PyTorch's own embedding function to those rows.

Each module has a single parameter, which is only a placeholder. The backward pass accumulates the gradients of the rows
in the placeholder's `grad`, with one row per key that has a gradient. Because of the placeholder, `zero_grad`,
parameter groups, `requires_grad_` and `GradScaler` treat a table like any other parameter.
"""

from __future__ import annotations

import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Self, TypeAlias, cast

import numpy as np
import numpy.typing as npt
import torch

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.batches import RowGradients, sums_by_key
from paramserver.numerics.tables.keys import (
    HASH,
    Distinct,
    Hashes,
    Keys,
    distinct,
    hashed,
    initial_rows,
    member_numbers,
    taken,
    unhashed,
)
from paramserver.numerics.tables.optimizers import RowOptimizer
from paramserver.numerics.tables.spec import ADMIT_AFTER_MAX, MEMBER_BITS, TableSpec
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.staging import to_device
from paramserver.worker.adapters.pytorch.embedding import omitted_rows, placeholder
from paramserver.worker.adapters.pytorch.embedding.sparse_features import integers
from paramserver.worker.checkpoint.tables import TABLES
from paramserver.worker.publish.names import WRAPPERS
from paramserver.worker.publish.table_readers import TableReaders
from paramserver.worker.types.table_spec import table

PLACEHOLDER = "touched"
_NO_WEIGHT = (
    "a table has no weight matrix, because its rows are on the servers: call the module to read rows, and use "
    "init_scale= or from_pretrained() to initialize them"
)
_NOT_SAVED = "a state_dict does not contain the rows of embedding tables; save them with optimizer.model.save(path)"
_NOT_INITIALIZED = (
    "skip it with isinstance(module, paramserver.torch.Embedding) or EmbeddingBag, and pass init_scale= or use "
    "from_pretrained()"
)
_NOT_LOADED = (
    "load_state_dict does not load the rows of an export; also pass initial_rows=path to DistributedOptimizer, or use "
    "paramserver.torch.to_plain"
)
_MOCK_VALUE = 0.375

Counts: TypeAlias = npt.NDArray[np.int64]
Found: TypeAlias = dict[str, tuple[Distinct, Flat]]
"""For each table name, the distinct keys and a new array with their rows."""
Read: TypeAlias = Callable[[Mapping[str, Keys]], Found]

_modules: weakref.WeakSet[TableModule] = weakref.WeakSet()
_accumulating = threading.Lock()


class TableModule(torch.nn.Module):
    """The common base class of `Embedding` and `EmbeddingBag`."""

    touched: torch.nn.Parameter
    num_embeddings: Any
    embedding_dim: int
    padding_idx: int | None
    _blocks: Mapping[str, torch.Tensor] | None = None
    """The initial rows of a converted collection, by the short names of its tables."""
    _members: Sequence[str] = ()
    """The sorted names of the collection's tables that this table stores."""
    _shared: Sequence[TableSpec] = ()
    """The specs of `_members` under their short names, if there are several."""
    _bag_padding: Mapping[str, int] = {}
    """The padding keys that a collection leaves out of its bags, by the short names of its tables."""
    _frozen: frozenset[int] = frozenset()
    """The numbers of the members that are not trained."""
    _looks_ahead = False
    """Whether the announced keys come from `prefetch_rows`, which keeps a tracked loader's state exact."""

    def __init__(
        self,
        num_embeddings: int | None,
        embedding_dim: int,
        padding_idx: int | None,
        max_norm: float | None,
        weight: torch.Tensor | None,
        place: Mapping[str, Any],
        options: Mapping[str, Any],
    ) -> None:
        # Skip the constructor of PyTorch's embedding class, which would allocate all rows.
        torch.nn.Module.__init__(self)
        if max_norm is not None:
            raise InvalidArgument(
                "max_norm is not supported, because a lookup cannot change a table", "normalize the output instead"
            )
        if num_embeddings is None and options.get("max_rows") is None:
            raise InvalidArgument("num_embeddings is None and max_rows is missing", "pass max_rows= to limit the table")
        given = {key: one for key, one in options.items() if one is not None}
        self._options: dict[str, Any] = {"max_rows": num_embeddings} | given
        self.optimizer: RowOptimizer | None = self._options.pop("optimizer", None)
        self.num_embeddings, self.embedding_dim = num_embeddings, embedding_dim
        self._counted = self._spec(self.optimizer or sgd(0.0)).counted
        if padding_idx is not None and num_embeddings is not None:
            if not -num_embeddings <= padding_idx < num_embeddings:
                raise InvalidArgument(f"padding_idx {padding_idx} is not within num_embeddings {num_embeddings}")
            padding_idx %= num_embeddings
        self.padding_idx, self.max_norm, self.sparse = padding_idx, None, True
        if weight is not None and tuple(weight.shape) != (num_embeddings, embedding_dim):
            raise InvalidArgument(f"_weight: expected shape {num_embeddings, embedding_dim}, received {weight.shape}")
        if weight is not None and padding_idx is not None and self._expires and weight[padding_idx].any():
            cause = f"the pretrained row of padding_idx {padding_idx} would expire, because it is never updated"
            raise InvalidArgument(cause, "set that row to zero, or omit expire_after_steps")
        self._pretrained = None if weight is None else weight.detach()
        like = place if weight is None else {"device": weight.device, "dtype": weight.dtype}
        with torch.inference_mode(False):
            self.touched = torch.nn.Parameter(torch.empty((0, embedding_dim), **like))
        self._reset()

    def _reset(self) -> None:
        self._read: Read | None = None
        self._was_connected = False
        """Whether the module's rows are those of a table, also after its optimizer has closed."""
        self._table_name = ""
        self._announced: Keys | None = None
        """The keys whose rows the next `step()` returns."""
        self._unstored_padding: Flat | None = None
        """The initial row of the padding key, which a lookup returns while the table does not store that key.

        The padding row must be zero unless it was pretrained. If a lookup returns exactly this initial row, no
        pretrained row is stored, so the module uses zeros instead. If this attribute is None, the module always uses
        zeros for the padding key.
        """
        self._notify: Callable[[], None] | None = None
        """The callback that reports a new gradient to the optimizer that trains the table."""
        self._hashes: Hashes = np.empty(0, HASH)
        """The hashed key of each row of `touched.grad`."""
        self._counts: Counts = np.empty(0, np.int64)
        self._grad_version = 0
        self._placeholder_version = internals.version(self.touched)
        _modules.add(self)

    def _spec(self, optimizer: RowOptimizer, name: str = "") -> TableSpec:
        """Return the spec of the table, using this optimizer. Raises InvalidArgument for an invalid option."""
        members = tuple(one.named(own).member for one, own in zip(self._shared, self._names(name), strict=False))
        return replace(table(self.embedding_dim, optimizer, **self._options), members=members)

    def _names(self, name: str) -> list[str]:
        """Return the full names of the user's tables, given the name of the stored table."""
        return ["".join(name.rpartition(".")[:2]) + one for one in self._members] if self._shared else [name]

    @property
    def _padding_keys(self) -> list[int]:
        """The stored key of each padding row."""
        bags = [(self._members.index(name) << MEMBER_BITS) + key for name, key in self._bag_padding.items()]
        return bags if self.padding_idx is None else [self.padding_idx]

    @property
    def _expires(self) -> bool:
        return bool(self._options.get("expire_after_steps"))

    def _connect(self, read: Read, name: str, spec: TableSpec) -> None:
        """Connect the module to a table.

        The padding row is derived from the table's spec instead of this module's options. Training and serving
        therefore use the same padding row, even if they construct the module with different options.
        """
        self._read, self._table_name, self._unstored_padding = read, name, None
        self._was_connected = True
        if self.padding_idx is not None and not spec.expire_after_steps:
            self._unstored_padding = initial_rows(spec, hashed(np.array([self.padding_idx])))[0]

    # --- the forward and backward pass

    @internals.uncompiled
    def _look_up(self, keys: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """Fetch the rows of the distinct keys.

        Returns:
            The row index of each key, the rows, and the index of the padding row (None if no key is the padding key).
        """
        found, rows, padding = self._fetch(keys)
        return to_device(torch.from_numpy(found.inverse), keys.device, keys.dtype).view(keys.shape), rows, padding

    @internals.uncompiled
    def _row_per_key(self, keys: torch.Tensor, *, bags: bool = False) -> torch.Tensor:
        found, rows, _ = self._fetch(keys)
        return expanded(found, rows, keys.shape[:1], keys.dtype) if bags else expanded(found, rows, keys.shape)

    def _fetch(self, keys: torch.Tensor) -> tuple[Distinct, torch.Tensor, int | None]:
        array = integers("keys", keys)
        if self.num_embeddings is not None and array.size and not 0 <= array.min() <= array.max() < self.num_embeddings:
            outside = array.min() if array.min() < 0 else array.max()
            raise IndexError(f"key {outside} is out of range for {self.num_embeddings} embeddings; None allows any key")
        return look_up({self: array})[0]

    def _trainable(
        self, found: Distinct, rows: Flat, idle: Collection[int] = ()
    ) -> tuple[Distinct, torch.Tensor, int | None]:
        """Move fetched rows to the module's device, and connect them to the autograd graph.

        `idle` lists the members whose output the loss does not use. The backward pass may fill it.
        """
        padding = None
        if self.padding_idx is not None:
            padding = next(iter(np.flatnonzero(found.hashes == hashed(np.array([self.padding_idx]))).tolist()), None)
        unstored = self._unstored_padding
        if padding is not None and (unstored is None or np.array_equal(rows[padding], unstored)):
            rows[padding] = 0
        values = to_device(torch.from_numpy(rows), self.touched.device, self.touched.dtype)
        if self._notify is not None and self.touched.requires_grad and torch.is_grad_enabled():
            values = _Rows.apply(self.touched, values, lambda gradient: self._add(found, padding, gradient, idle))
        return found, values, padding

    @torch.no_grad()
    def _add(self, keys: Distinct, padding: int | None, gradient: torch.Tensor, idle: Collection[int] = ()) -> None:
        hashes = keys.hashes
        counts = np.bincount(keys.inverse) if self._counted else np.zeros(len(hashes), np.int64)
        if padding is not None:
            hashes, counts = np.delete(hashes, padding), np.delete(counts, padding)
            gradient = torch.cat([gradient[:padding], gradient[padding + 1 :]])
        if without := [*self._frozen, *idle]:
            kept = np.flatnonzero(~np.isin(member_numbers(hashes), without))
            hashes, counts, gradient = hashes[kept], counts[kept], gradient[torch.from_numpy(kept)]
        with _accumulating:
            if (earlier := self._gradient()) is not None:
                hashes, places = np.unique(np.concatenate([self._hashes, hashes]), return_inverse=True)
                counts = np.bincount(places, np.concatenate([self._counts, counts])).astype(np.int64)
                total = gradient.new_zeros((len(hashes), self.embedding_dim))
                indexes = to_device(torch.from_numpy(places), total.device)
                gradient = total.index_add_(0, indexes, torch.cat([earlier, gradient]))
            self.touched.grad = None
            placeholder.resize(self.touched, gradient)
            self.touched.grad = gradient.contiguous()
            # Bypass `Module.__setattr__`, which is slow.
            self.__dict__.update(_hashes=hashes, _counts=counts, _grad_version=internals.version(self.touched.grad))
        if self._notify is not None:
            self._notify()

    def _gradient(self) -> torch.Tensor | None:
        """Return the accumulated gradient of the rows, or None.

        After `zero_grad(set_to_none=False)` the result has no rows, which matches PyTorch's sparse gradients.
        """
        gradient = self.touched.grad
        if gradient is not None and internals.version(gradient) != self._grad_version and not gradient.any():
            self._hashes, self._counts = self._hashes[:0], self._counts[:0]
            return gradient[:0]
        return gradient

    def _batch(self, gradient: torch.Tensor) -> RowGradients:
        """Pair the gradient's rows with their keys. `gradient` is the result of `_gradient`, copied to host memory."""
        hashes, counts, rows = self._hashes, self._counts, gradient.float().contiguous().numpy()
        # A row expires unless it is updated, and the padding key never has a gradient. Add a zero gradient for that key
        # to keep its row.
        if self._expires and self._padding_keys:
            padding = hashed(np.array(self._padding_keys))  # A table with expiry is not shared, so this is one key.
            at = hashes.searchsorted(padding)
            hashes, counts, rows = (
                np.insert(hashes, at, padding),
                np.insert(counts, at, 1),
                np.insert(rows, at, 0, axis=0),
            )
        return RowGradients(
            hashes, rows, np.minimum(counts, ADMIT_AFTER_MAX).astype(np.uint8) if self._counted else None
        )

    # --- overrides of torch.nn.Module

    def __getattr__(self, name: str) -> Any:
        if name == "weight":
            raise AttributeError(_NO_WEIGHT)
        return super().__getattr__(name)

    def apply(self, fn: Callable[[torch.nn.Module], None]) -> Self:
        """Call `fn` with this module.

        Raises:
            InvalidArgument: `fn` initializes `weight`, which would have no effect on the table.
        """
        trained = self.touched.requires_grad
        mock = torch.nn.Parameter(torch.full((2, self.embedding_dim), _MOCK_VALUE), trained)
        self.__dict__["weight"] = mock
        try:
            fn(self)
        finally:
            self.__dict__.pop("weight", None)
            if not bool((mock == _MOCK_VALUE).all()):
                cause = f"apply() cannot initialize {self!r}, whose rows are on the servers"
                raise InvalidArgument(cause, _NOT_INITIALIZED)
        if mock.requires_grad != trained:
            self.requires_grad_(mock.requires_grad)
        return self

    def _check_placeholder(self, name: str) -> None:
        """Raise InvalidArgument if the script has treated the placeholder as if it held the rows."""
        if hasattr(self.touched, "_optimizer_classes"):
            hint = "remove apply_optimizer_in_backward, and create the table with optimizer=paramserver.adagrad(0.05)"
            raise InvalidArgument(f"table {name!r} has an optimizer in its backward pass", hint)
        chosen = "init_scale" in self._options or self._has_initial_rows or self._was_connected
        if internals.version(self.touched) != self._placeholder_version and not len(self.touched) and not chosen:
            raise InvalidArgument(
                f"the parameter of table {listed(map(repr, self._members or [name]), ', ')} was initialized, but it is "
                "only a placeholder, so the rows are unchanged",
                "skip that parameter, pass init_scale=, or use from_pretrained()",
            )

    @property
    def _has_initial_rows(self) -> bool:
        return self._pretrained is not None or bool(self._blocks)

    def register_parameter(self, name: str, param: torch.nn.Parameter | None) -> None:
        """Register a parameter. Raises InvalidArgument for `weight`, because a table cannot be tied to a tensor."""
        if name == "weight":
            raise InvalidArgument(_NO_WEIGHT)
        super().register_parameter(name, param)

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        if (self._was_connected or self._has_initial_rows) and not omitted_rows.accepted.get():
            empty = torch.empty((0, self.embedding_dim), dtype=self.touched.dtype, device=self.touched.device)
            destination[prefix + "weight"] = empty.as_subclass(omitted_rows.OmittedRows)

    def _load_from_state_dict(self, state_dict: Mapping[str, Any], prefix: str, *arguments: Any) -> None:
        if prefix + "weight" in state_dict and not isinstance(state_dict[prefix + "weight"], omitted_rows.OmittedRows):
            errors: list[str] = arguments[-1]
            errors.append(f"{prefix}weight cannot be loaded: {_NO_WEIGHT}")
        elif self._read is None or self._notify is not None:
            remedy = "call attach_tables first" if self._read is None else "use client.load(path, replace=True)"
            if _has_exported_rows():
                warnings.warn(_NOT_LOADED, stacklevel=1)
            missing: list[str] = arguments[-3]
            missing.append(f"{prefix}weight ({_NOT_SAVED}; {remedy}, or pass strict=False)")

    def __getstate__(self) -> dict[str, Any]:
        if self._was_connected and not omitted_rows.accepted.get():
            raise omitted_rows.incomplete("a pickled or copied module")
        return super().__getstate__() | {"_read": None, "_notify": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._reset()

    def extra_repr(self) -> str:
        """Return the arguments that `repr` shows. Raises nothing."""
        shown = {"padding_idx": self.padding_idx, **self._options, "optimizer": self.optimizer}
        options = "".join(f", {name}={value}" for name, value in shown.items() if value is not None)
        return f"{self.num_embeddings}, {self.embedding_dim}{options}"

    @classmethod
    def from_pretrained(cls, embeddings: torch.Tensor, freeze: bool = True, **options: Any) -> Self:
        """Create a module whose table starts with these rows. If the model already exists on the servers, its table is
        unchanged.

        Args:
            embeddings: A matrix whose row numbers are the keys.
            freeze: Whether to exclude the table from training.
            **options: The other arguments of the constructor.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        if embeddings.dim() != 2:
            raise InvalidArgument(f"embeddings: expected a matrix, received shape {tuple(embeddings.shape)}")
        construct: Callable[..., Self] = cls
        return construct(*embeddings.shape, _weight=embeddings, **options).requires_grad_(not freeze)


def look_up(
    keys: Mapping[Any, Keys], idle: Mapping[Any, Collection[int]] | None = None
) -> list[tuple[Distinct, torch.Tensor, int | None]]:
    """Fetch rows for several table modules of one model in one exchange.

    Returns:
        For each module, its distinct keys, their rows, and the index of the padding row or None.
    """
    first = next(iter(keys))
    if first._read is None or any(module._read is not first._read for module in keys):
        raise FailedPrecondition(
            f"{type(first).__name__} is not connected to a table",
            "pass the module to an open DistributedOptimizer, or to paramserver.torch.attach_tables for inference",
        )
    found = first._read({module._table_name: own for module, own in keys.items()})
    return [module._trainable(*found[module._table_name], idle[module] if idle else ()) for module in keys]


def _has_exported_rows() -> bool:
    """Return whether the running `load_state_dict` was given an export. PyTorch shows a submodule only its own keys."""
    calls = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code.co_name == "load_state_dict")
    return any(str(key).startswith(TABLES) for frame in calls for key in frame.f_locals.get("state_dict", ()))


def read_with(lookup: Callable[[dict[str, Distinct]], Mapping[str, Flat]], keys: Mapping[str, Keys]) -> Found:
    """Remove repeated keys, and read the rows of the others with `lookup`."""
    found = {name: distinct(own) for name, own in keys.items()}
    return {name: (found[name], rows) for name, rows in lookup(found).items()} if found else {}


class _Rows(torch.autograd.Function):
    """Connects the fetched rows to the placeholder in the autograd graph, and passes their gradient to a callback."""

    @staticmethod
    def forward(context: Any, _: torch.Tensor, rows: torch.Tensor, add: Callable[[torch.Tensor], None]) -> torch.Tensor:
        context.add = add
        return rows.view_as(rows)

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor) -> tuple[None, None, None]:
        if internals.in_autograd_grad(context.next_functions[0][0]):
            raise InvalidArgument(
                "torch.autograd.grad cannot return the gradient of an embedding table",
                "use backward(), or differentiate with respect to the module's output",
            )
        context.add(gradients[0].detach())
        return None, None, None


def expanded(keys: Distinct, rows: torch.Tensor, shape: Sequence[int], sort_as: Any = None) -> torch.Tensor:
    """Convert one row per distinct key to one row per key. `shape` is the shape of the keys.

    `embedding_bag` adds a row's gradients in the order of an unstable sort. To get bit-identical sums on the CPU, pass
    the dtype of its keys as `sort_as`.
    """
    if rows.requires_grad and rows.is_cpu and rows.dtype is torch.float32:
        return _Expand.apply(rows, keys, shape, sort_as)
    return torch.nn.functional.embedding(to_device(torch.from_numpy(keys.inverse), rows.device).view(shape), rows)


class _Expand(torch.autograd.Function):
    """`torch.nn.functional.embedding` with a much faster backward pass, which adds in the same order."""

    @staticmethod
    def forward(context: Any, rows: torch.Tensor, keys: Distinct, shape: Sequence[int], sort_as: Any) -> torch.Tensor:
        context.keys, context.sort_as, out = keys, sort_as, rows.new_empty((*shape, rows.shape[1]))
        taken(rows.detach().numpy(), keys.inverse, out.numpy().reshape(-1, rows.shape[1]))
        return out

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        keys, matrix = context.keys, gradients[0].detach().contiguous().numpy().reshape(-1, gradients[0].shape[-1])
        if context.sort_as is not None:
            order = torch.from_numpy(keys.inverse).to(context.sort_as).sort().indices.numpy().astype(np.int32)
            keys, matrix = Distinct(keys.hashes, keys.inverse.take(order)), taken(matrix, order)
        return torch.from_numpy(sums_by_key(keys, matrix, 0.0)), None, None, None


class Embedding(TableModule, torch.nn.Embedding):  # type: ignore[misc, unused-ignore]
    """A replacement for `torch.nn.Embedding` whose rows are stored in an embedding table on the servers.

    `DistributedOptimizer` finds this module in your network, and names the table after the module's path, such as
    `"users"`. The module has no `weight`, and its `state_dict` does not contain the rows. Saving that state dict, or
    pickling or copying a module that has been connected to a table, raises FailedPrecondition; see `to_plain` and
    `without_rows`.
    """

    def __init__(
        self,
        num_embeddings: int | None,
        embedding_dim: int,
        padding_idx: int | None = None,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = True,
        _weight: torch.Tensor | None = None,
        _freeze: bool = False,
        device: Any = None,
        dtype: torch.dtype | None = None,
        **table: Any,
    ) -> None:
        """Configure the table. Arguments that are not listed here have the same meaning as in `torch.nn.Embedding`.

        Args:
            num_embeddings: The number of keys, which is also the default of `max_rows`. A key outside
                `range(num_embeddings)` raises `IndexError`. None accepts every int64 as a key.
            embedding_dim: The number of values in a row.
            padding_idx: A key whose row is never updated. The row holds zeros unless it is pretrained, and it counts
                toward `max_rows`.
            max_norm: Not supported.
            sparse: Ignored. An optimizer always updates only the rows that have a gradient.
            **table: `max_rows`, `optimizer`, `admit_after`, `expire_after_steps`, `init_scale`, `seed`, `buckets` and
                `when_full`, as for `paramserver.table`. By default the table uses the optimizer of its parameter group.

        Raises:
            InvalidArgument: An argument is invalid or not supported.
        """
        place = {"device": device, "dtype": dtype}
        super().__init__(num_embeddings, embedding_dim, padding_idx, max_norm, _weight, place, table)
        self.norm_type, self.scale_grad_by_freq = norm_type, scale_grad_by_freq
        self.requires_grad_(not _freeze)

    def forward(self, input: torch.Tensor) -> torch.Tensor:  # noqa: A002
        """Return the rows of the keys, in the shape `input.shape + (embedding_dim,)`.

        Raises:
            FailedPrecondition: The module is not connected to a table.
            InvalidArgument: The keys are not integers.
            DeadlineExceeded: The lookup timed out.
        """
        if self.touched.is_cpu and not self.scale_grad_by_freq:  # `_add` drops the padding row's gradient.
            return self._row_per_key(input)
        positions, rows, padding = self._look_up(input)
        return torch.nn.functional.embedding(positions, rows, padding, scale_grad_by_freq=self.scale_grad_by_freq)


class EmbeddingBag(TableModule, torch.nn.EmbeddingBag):  # type: ignore[misc, unused-ignore]
    """A replacement for `torch.nn.EmbeddingBag` whose rows are stored in an embedding table on the servers."""

    def __init__(
        self,
        num_embeddings: int | None,
        embedding_dim: int,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        mode: str = "mean",
        sparse: bool = True,
        _weight: torch.Tensor | None = None,
        include_last_offset: bool = False,
        padding_idx: int | None = None,
        device: Any = None,
        dtype: torch.dtype | None = None,
        **table: Any,
    ) -> None:
        """Configure the table. The arguments are the same as for `torch.nn.EmbeddingBag` and `Embedding`.

        Raises:
            InvalidArgument: An argument is invalid, or `max_norm` or `scale_grad_by_freq` is set.
        """
        if mode not in ("sum", "mean", "max"):
            raise InvalidArgument(f"mode {mode!r}", "expected 'sum', 'mean' or 'max'")
        if scale_grad_by_freq:
            raise InvalidArgument("scale_grad_by_freq is not supported for bags", "use Embedding and pool its output")
        place = {"device": device, "dtype": dtype}
        super().__init__(num_embeddings, embedding_dim, padding_idx, max_norm, _weight, place, table)
        self.mode, self.include_last_offset = mode, include_last_offset
        self.norm_type, self.scale_grad_by_freq = norm_type, False

    def forward(
        self,
        input: torch.Tensor,  # noqa: A002
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Return one pooled row per bag, as `torch.nn.EmbeddingBag` does. Raises the same errors as `Embedding`."""
        plain = offsets is None and per_sample_weights is None and self.padding_idx is None and self.mode != "max"
        on_host = self.touched.is_cpu and self.touched.dtype is torch.float32
        if plain and on_host and not self.include_last_offset and torch.is_tensor(input) and not input.is_nested:
            if input.shape[1:] == (1,):  # Bags of one key need no pooling.
                return self._row_per_key(input, bags=True)
        positions, rows, padding = self._look_up(input)
        return torch.nn.functional.embedding_bag(
            positions,
            rows,
            offsets,
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )


def tables_in(source: torch.nn.Module | Iterable[Any]) -> dict[str, TableModule]:
    """Return the table modules in `source` by table name. `source` is a module or its named parameters."""
    owners = {id(module.touched): module for module in list(_modules)}
    found = {}
    for pair in source.named_parameters() if isinstance(source, torch.nn.Module) else source:
        if isinstance(pair, tuple) and len(pair) == 2 and id(pair[1]) in owners:
            path = (part for part in str(pair[0]).removesuffix(PLACEHOLDER).split(".") if part and part not in WRAPPERS)
            found[".".join(path) or "table"] = owners[id(pair[1])]
    return found


def check_no_tables(module: torch.nn.Module, feature: str) -> None:
    """Raise InvalidArgument if the module contains tables. `feature` names the feature that does not support them."""
    if names := [own for name, one in tables_in(module).items() for own in one._members or [name]]:
        raise InvalidArgument(
            f"the module has embedding tables ({listed(map(repr, names), ', ')}), which {feature} does not support",
            "train it with paramserver.torch.DistributedOptimizer and one process per rank, or use torch.nn.Embedding",
        )


def attach_tables(module: torch.nn.Module, tables: Mapping[str, Any]) -> None:
    """Connect the embedding modules and collections in `module` to existing tables, for inference.

    Args:
        module: A module with the same structure as the trained module. Load its dense weights afterwards.
        tables: `weights.tables` of a version that a `Subscriber` returned, or `model.tables`.

    Raises:
        InvalidArgument: The module has no tables, or a table is missing or has a different width.
        FailedPrecondition: A `DistributedOptimizer` is training the module.
    """
    if not (found := tables_in(module)):
        raise InvalidArgument("the module has no tables", "use paramserver.torch.Embedding or EmbeddingBag in it")
    if not all(hasattr(one, "lookup") for one in tables.values()):
        raise InvalidArgument(f"tables: received {type(tables).__name__}", "pass weights.tables or model.tables")
    specs = {}
    for name, one in found.items():
        check_free(name, one)
        stored = tables[name].spec if name in tables else None
        for own in [name] if stored is not None else one._names(name):
            if own not in tables or tables[own].spec.dim != one.embedding_dim:
                known = listed((f"{other!r} of width {tables[other].spec.dim}" for other in tables), ", ") or "none"
                raise InvalidArgument(
                    f"there is no table {own!r} of width {one.embedding_dim}", f"the tables are {known}"
                )
        specs[name] = stored or tables[one._names(name)[0]].spec
    lookup = getattr(tables, "lookup", TableReaders(tables).lookup)

    def by_member(name: str, keys: Distinct) -> Flat:
        """Read a collection whose tables are grouped differently on the servers."""
        (numbers, own), names = np.divmod(unhashed(keys.hashes), 1 << MEMBER_BITS), found[name]._names(name)
        rows = np.empty((len(own), found[name].embedding_dim), np.float32)
        for at, values in enumerate(lookup({one: own[numbers == at] for at, one in enumerate(names)}).values()):
            rows[numbers == at] = values
        return rows

    def read_all(keys: dict[str, Distinct]) -> Mapping[str, Flat]:
        if all(name in tables for name in keys):
            return cast(Mapping[str, Flat], lookup(keys))
        return {
            name: lookup({name: own})[name] if name in tables else by_member(name, own) for name, own in keys.items()
        }

    read = partial(read_with, read_all)
    for name, one in found.items():
        one._connect(read, name, specs[name])


def check_free(name: str, module: TableModule) -> None:
    """Raise FailedPrecondition if an open optimizer is already training the table."""
    if module._notify is not None:
        raise FailedPrecondition(
            f"table {name!r} belongs to a DistributedOptimizer that is still open",
            "close that optimizer, or give each optimizer only its own part of the module",
        )
