"""Reads the initial rows of a table from a safetensors file, in slices. Only the keys are held in memory."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from paramserver.common.listing import listed
from paramserver.numerics.tables.keys import Keys, buckets_of, hashed
from paramserver.numerics.tables.pages import PAGE_BYTES
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.checkpoint.file_arrays import FileArray, open_safetensors
from paramserver.worker.checkpoint.files import SAFETENSORS, TEXT
from paramserver.worker.checkpoint.tables import DIGESTS, KEYS, TABLES, WEIGHTS, array_name
from paramserver.worker.errors import CheckpointError, InvalidArgument

_KEY_NAME = re.compile(r"(^|[^a-z])(keys?|ids?|index|indexes|indices)$", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ImportedRows:
    """The rows of a file. Calling the object yields batches of (keys, rows), as `initial_rows` expects."""

    keys: Keys
    weights: FileArray
    from_file: ClassVar[bool] = True
    """Marks these rows as cheap to read again. A restarted client may find that the model already exists. It may then
    reread the first rows of the file to check whether that model lacks them.
    """

    def __call__(self) -> Iterator[tuple[Keys, Flat]]:
        size = max(1, PAGE_BYTES // (16 + 4 * self.weights.shape[1]))
        for start in range(0, len(self.keys), size):
            rows = self.weights.read(start, start + size)
            if _type_of(self.weights) == "BF16":
                rows = (rows.view("<u2").astype("<u4") << 16).view(FLOAT)
            with np.errstate(all="ignore"):  # a value beyond float32 becomes infinite, and is rejected
                rows = rows.astype(FLOAT, copy=False)
            yield self.keys[start : start + size], rows


def with_files_opened(rows: Any, tables: Sequence[TableSpec]) -> Any:
    """Return `initial_rows` with each path replaced by `ImportedRows`. The caller must check all other values."""
    if not isinstance(rows, Mapping):
        return rows
    paths = [table for table in tables if isinstance(rows.get(table.name), str | os.PathLike)]
    return {**rows, **{table.name: imported(table, rows[table.name]) for table in paths}}


def imported(spec: TableSpec, path: str | os.PathLike[str]) -> ImportedRows:
    """Open and validate a file of rows. Raises InvalidArgument for a bad path, and CheckpointError for bad contents."""
    path, where = Path(os.path.expanduser(path)), f"initial_rows of table {spec.name!r}"
    if not path.is_file() or path.suffix.lower() != SAFETENSORS:
        problem = "does not exist" if not path.exists() else f"is not a {SAFETENSORS} file"
        raise InvalidArgument(f"{where}: {str(path)!r} {problem}", "pass such a file, or a pair of keys and rows")
    try:
        arrays, metadata = open_safetensors(path)
        keys, weights = _chosen(spec, arrays)
        digests = _digests(metadata)
        for name in filter(None, (keys, weights)):
            if name in digests and arrays[name].shape and digests[name] != arrays[name].digest():
                raise CheckpointError(f"array {name!r} has changed since it was saved", "the file is corrupt")
        return _checked(spec, None if keys is None else arrays[keys], arrays[weights])
    except CheckpointError as error:
        raise CheckpointError(f"{where}: {str(path)!r}: {error.cause}", error.hint) from None
    except OSError as error:
        raise CheckpointError(f"{where}: {str(path)!r} could not be read: {error.strerror or error}") from None


def _chosen(spec: TableSpec, arrays: Mapping[str, FileArray]) -> tuple[str | None, str]:
    """Return the names of the array of keys and the array of weights.

    If no array in the file could hold the keys, the first name is None. Row i then has key i.
    """
    for keys, weights in ((array_name(spec.name, KEYS), array_name(spec.name, WEIGHTS)), (KEYS, WEIGHTS)):
        if keys in arrays and weights in arrays:
            return keys, weights
    by_rank = sorted(arrays, key=lambda name: len(arrays[name].shape))
    ranks = [len(arrays[name].shape) for name in by_rank]
    if ranks == [1, 2] and _KEY_NAME.search(by_rank[0]):
        return by_rank[0], by_rank[1]
    if ranks == [2] and not by_rank[0].startswith(TABLES):
        return None, by_rank[0]
    if (weights := f"{spec.name}.weight") in arrays:
        others = [name for name in arrays if name != weights and _could_be_keys(name, arrays[name], arrays[weights])]
        own = [name for name in arrays if name.rpartition(".")[0] == spec.name and _KEY_NAME.search(name)]
        if len(own) == 1:
            return own[0], weights
        if not own and not others:
            return None, weights
    found = listed((f"{name!r} {array.shape}" for name, array in arrays.items()), ", ") or "no arrays"
    raise CheckpointError(
        f"cannot tell which arrays hold the table; the file has {found}",
        f"name them {KEYS!r} and {WEIGHTS!r}, with the prefix {array_name(spec.name, '')!r} if there are several",
    )


def _could_be_keys(name: str, array: FileArray, weights: FileArray) -> bool:
    """Return whether the array is named like keys or has one integer per row. `position_ids` never counts."""
    if name.endswith("position_ids") or not array.shape:
        return False
    one_per_row = array.shape[:1] == weights.shape[:1] or (math.prod(array.shape),) == weights.shape[:1]
    if _KEY_NAME.search(name):
        return one_per_row or len(array.shape) == 1
    return one_per_row and array.dtype.kind in "iu"


def _digests(metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return the array digests from the metadata of an export or a checkpoint. Other files have none."""
    try:
        return dict(
            json.loads(metadata[TEXT])["digests"] if TEXT in metadata else json.loads(metadata.get(DIGESTS, "{}"))
        )
    except (KeyError, RecursionError, TypeError, ValueError):
        raise CheckpointError("the metadata cannot be read", "the file is corrupt") from None


def _type_of(array: FileArray) -> str:
    metadata = array.dtype.metadata
    return str(metadata["name"] if metadata and "name" in metadata else array.dtype.name)


def _checked(spec: TableSpec, keys: FileArray | None, weights: FileArray) -> ImportedRows:
    if weights.shape[1:] != (spec.dim,):
        raise CheckpointError(f"expected weights of shape (rows, {spec.dim}), found {weights.shape}", "check dim")
    if weights.dtype.kind != "f" and (_type_of(weights), weights.dtype.itemsize) != ("BF16", 2):
        raise CheckpointError(f"expected weights of 16, 32 or 64-bit floats, found {_type_of(weights)}")
    if keys is not None and (keys.dtype.kind not in "iu" or keys.shape != (len(weights),)):
        raise CheckpointError(f"expected {len(weights)} integer keys, found {keys.shape} {_type_of(keys)}")
    rows = ImportedRows(np.arange(len(weights)) if keys is None else keys.read(0, len(keys)).astype(np.int64), weights)
    ordered = np.sort(rows.keys)
    if len(repeated := ordered[1:][ordered[1:] == ordered[:-1]]):
        raise CheckpointError(f"key {repeated[0]} is repeated", "keep one row per key")
    by_bucket = np.zeros(spec.buckets, np.int64)
    for some, values in rows():
        by_bucket += np.bincount(buckets_of(spec, hashed(some)), minlength=spec.buckets)
        if not np.isfinite(values).all():
            raise CheckpointError(f"the row of key {some[np.isfinite(values).all(axis=1).argmin()]} is not finite")
    if by_bucket.max() > spec.bucket_rows:
        raise CheckpointError(f"{len(weights)} rows do not fit into max_rows={spec.max_rows}", "use a larger max_rows")
    return rows
