"""Makes a data loader read one batch ahead, so that each step returns the rows of the next batch.

The loader's own iterator is wrapped, below anything that tracks the loader. Its `state_dict` omits the batch that was
read ahead, so a restart fetches that batch again.
"""

from __future__ import annotations

import contextlib
import copy
import pickle
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.pytorch.embedding.collections import _Collection

_BATCH, _RANDOM = "paramserver.batch", "paramserver.random"


def prefetch_rows[T](loader: T, module: torch.nn.Module, features: Callable[[Any], Any] | None = None) -> T:
    """Make each step also return the rows of the loader's next batch. Call this before you iterate over the loader.

    A tracked loader still resumes exactly, unless its data set draws from a generator that is tracked separately.

    Args:
        loader: A `DataLoader` or a `StatefulDataLoader`, which is changed in place and returned.
        module: The model that contains the collections.
        features: Returns the collections' input for a batch. By default, the batch is searched for that input.

    Raises:
        InvalidArgument: `loader` is no `DataLoader`, or `module` has no collection. The loop raises it if a batch
            lacks the features.
    """
    collections = [one for one in module.modules() if isinstance(one, _Collection)]
    if not isinstance(loader, torch.utils.data.DataLoader) or not collections:
        cause = f"prefetch_rows needs a DataLoader and a module with a collection, and got a {type(loader).__name__}"
        raise InvalidArgument(f"{cause} and {len(collections)} collections", "call the collection's prefetch() instead")
    target: Any = loader

    def announce(batch: Any) -> None:
        given = batch if features is None else features(batch)
        for one in collections:
            if (found := _find(given, one._features.keys())) is None:
                cause = f"the batch has no KeyedJaggedTensor or dict with the feature {next(iter(one._features))!r}"
                raise InvalidArgument(cause, "pass features= to prefetch_rows")
            with contextlib.suppress(IndexError):  # The forward pass of that batch raises it.
                one.prefetch(found)
            for stored in one._outputs:
                stored.__dict__["_looks_ahead"] = True

    def new_iterator() -> _Ahead:
        drawn = (getattr(target, "next_iter_state", None) or {}).get(_RANDOM)
        return _Ahead(type(target)._get_iterator(target), announce, target, drawn)

    if target.num_workers and "_get_iterator" not in vars(target):
        target.collate_fn = partial(_marked, target.collate_fn)
    target._get_iterator = new_iterator
    return loader


def _marked(collate: Callable[[Any], Any], samples: Any) -> dict[str, Any]:
    """Mark the script's batch, because a tracked loader's workers send other data along with it."""
    return {_BATCH: collate(samples)}


def _unmarked(item: Any, batches: list[Any]) -> Any:
    if isinstance(item, dict) and _BATCH in item:
        batches.append(item[_BATCH])
        return batches[-1]
    if isinstance(item, tuple | list):
        return getattr(item, "_make", type(item))(_unmarked(one, batches) for one in item)
    return item


def _find(value: Any, names: Any, depth: int = 3) -> Any:
    if (isinstance(value, Mapping) or hasattr(value, "variable_stride_per_key")) and names <= set(value.keys()):
        return value
    inner = (
        value
        if isinstance(value, tuple | list)
        else (value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).values()
    )
    return next((found for one in inner if depth and (found := _find(one, names, depth - 1)) is not None), None)


def _generators() -> list[Any]:
    return [random.getstate(), np.random.get_state(), torch.get_rng_state().numpy()]


def _set_generators(states: list[Any]) -> None:
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(torch.tensor(states[2]))


class _Ahead:
    """A loader's iterator that holds the next batch. `drawn` has the random state for a restored first batch."""

    def __init__(self, iterator: Any, announce: Callable[[Any], None], loader: Any, drawn: Any) -> None:
        self._iterator, self._announce, self._workers, self._drawn = iterator, announce, loader.num_workers, drawn
        self._stateful = hasattr(loader, "state_dict")
        self._held: list[Any] = []
        self._state: dict[str, Any] = {}

    def __iter__(self) -> _Ahead:
        return self

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)

    def _reset(self, *arguments: Any, **options: Any) -> None:
        self._held = []
        self._iterator._reset(*arguments, **options)

    def state_dict(self) -> dict[str, Any]:
        if self._held:
            return self._state
        return {**self._iterator.state_dict(), **({} if self._drawn is None else {_RANDOM: self._drawn})}

    def _fetch(self) -> tuple[Any, Any]:
        """Return the next item and the script's batch in it, or the exception and None."""
        batches: list[Any] = []
        try:
            item = next(self._iterator)
        except Exception as error:
            return error, None
        item = _unmarked(item, batches) if self._workers else item
        return item, batches[0] if batches else item

    def __next__(self) -> Any:
        if self._drawn is not None:
            # The original run fetched this batch one step earlier. Draw the same numbers, and only once.
            now, (drawn, self._drawn) = _generators(), (self._drawn, None)
            _set_generators(drawn)
            self._held = [self._fetch()[0]]
            _set_generators(now)
        if isinstance(item := self._held.pop() if self._held else self._fetch()[0], Exception):
            raise item
        self._state = copy.deepcopy(self._iterator.state_dict()) if self._stateful else {}
        before = _generators() if self._stateful and not self._workers else None
        following, batch = self._fetch()
        self._held = [following]
        if before is not None and pickle.dumps(before) != pickle.dumps(_generators()):
            self._state[_RANDOM] = before
        if batch is not None:
            self._announce(batch)
        return item
