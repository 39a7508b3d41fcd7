"""Reads the initial rows of a table from a file, in slices. Only the keys are held in memory."""

from __future__ import annotations

import contextlib
import json
import math
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.numerics.tables.keys import Keys, buckets_of, hashed
from paramserver.numerics.tables.pages import PAGE_BYTES
from paramserver.numerics.tables.spec import MEMBER_BITS, ROWS_MAX, TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.checkpoint import table_files
from paramserver.worker.checkpoint.csv_head import KEY_NAME
from paramserver.worker.checkpoint.file_arrays import FileArray, Spool, open_safetensors
from paramserver.worker.checkpoint.files import SAFETENSORS, TEXT
from paramserver.worker.checkpoint.tables import DIGESTS, KEYS, TABLES, WEIGHTS, array_name
from paramserver.worker.tables.arrays import pair_of
from paramserver.worker.tables.names import Place, is_unnamed, place_of, places, with_members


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


@dataclass(frozen=True, slots=True)
class _MemberRows:
    """The initial rows of the members of a shared table, under their stored keys."""

    given: Sequence[tuple[Place, Any]]

    def __call__(self) -> Iterator[tuple[Keys, Flat]]:
        for place, rows in self.given:
            for chunk in rows() if callable(rows) else [rows]:
                keys, values = pair_of(place.spec, chunk, "initial rows")
                yield place.stored_keys(keys), values


def with_files_opened(rows: Any, tables: Sequence[TableSpec]) -> Any:
    """Return `initial_rows` by stored name, with paths opened. Raises InvalidArgument or CheckpointError."""
    if isinstance(rows, str | os.PathLike):
        rows = from_export(rows, tables, tables)
    if not isinstance(rows, Mapping):
        return rows
    found, known = {}, places(tables)
    for name, given in rows.items():
        place = place_of(name, tables)
        if not isinstance(given, str | os.PathLike):
            found[place.spec.name] = given
        elif (
            place.stored.shared
            and Path(given).suffix.lower() == SAFETENSORS
            and (own := from_export(given, [place.spec], tables, required=place.spec.shared))
        ):
            found |= own
        else:
            found[place.spec.name] = imported(place.spec, given)
    for table in (one for one in tables if one.shared):
        if members := [(known[one.name], found.pop(one.name)) for one in table.members if one.name in found]:
            found.setdefault(table.name, _MemberRows(members))
    return found


def open_export(path: str | os.PathLike[str]) -> tuple[dict[str, FileArray], dict[str, str]]:
    """Return the arrays and the metadata of a safetensors file. Raises InvalidArgument or CheckpointError."""
    if not (path := Path(os.path.expanduser(path))).is_file() or path.suffix.lower() != SAFETENSORS:
        raise InvalidArgument(f"{str(path)!r} is not an existing {SAFETENSORS} file", "pass the path of an export")
    return open_safetensors(path)


def from_export(
    path: Any, wanted: Sequence[TableSpec], tables: Sequence[TableSpec], *, required: bool = True
) -> dict[str, Any]:
    """Return the rows that an export has for the `wanted` tables among a model's `tables`, by the user's names."""
    arrays, own, found = open_export(path)[0], places(wanted), dict[str, Any]()
    names = [name.split("/")[1] for name in arrays if name.startswith(TABLES) and name.endswith(f"/{KEYS}")]
    for name in names:
        stored = replace(
            wanted[0], name=name, dim=arrays[array_name(name, WEIGHTS)].shape[-1], max_rows=ROWS_MAX, members=()
        )
        if name in own:
            found[name] = imported(own[name].spec, path)
        elif is_unnamed(stored) and any(name.rpartition(".")[0] == one.rpartition(".")[0] for one in own):
            for at, member in enumerate(with_members(stored, places(tables)).members):
                if member.name in own:
                    found[member.name] = partial(_member_of, imported(stored, path), at)
    if required and (missing := listed((repr(name) for name in own if name not in found), ", ")):
        cause = f"{str(path)!r} has no rows for table {missing}; its tables are {listed(names, ', ') or 'none'}"
        raise CheckpointError(cause, "pass initial_rows by name, for the tables that should start from a file")
    return found


def _member_of(rows: ImportedRows, number: int) -> Iterator[tuple[Keys, Flat]]:
    for keys, values in rows():
        own = keys >> MEMBER_BITS == number
        yield keys[own] - (number << MEMBER_BITS), values[own]


def imported(
    spec: TableSpec, path: str | os.PathLike[str], what: str = "initial_rows", key_column: str | None = None
) -> ImportedRows:
    """Open and validate a file of rows. Raises InvalidArgument for a bad path, and CheckpointError for bad contents."""
    with _opened(f"{what} of table {spec.name!r}", path) as path:
        if path.suffix.lower() != SAFETENSORS:
            keys, rows = (Spool(Path(tempfile.gettempdir()), *form) for form in (((), np.int64), ((spec.dim,), FLOAT)))
            for batch in table_files.read(path, spec, key_column):
                keys.append(batch[0])
                rows.append(batch[1])
            return _checked(spec, keys.array(), rows.array())
        arrays, metadata = open_safetensors(path)
        key_name, weights = _chosen(spec, arrays)
        if key_column not in (None, key_name):
            raise CheckpointError("key_column applies only to Parquet and CSV", f"name the array {KEYS!r}")
        digests = _digests(metadata)
        for name in filter(None, (key_name, weights)):
            if name in digests and arrays[name].shape and digests[name] != arrays[name].digest():
                raise CheckpointError(f"array {name!r} has changed since it was saved", "the file is corrupt")
        return _checked(spec, None if key_name is None else arrays[key_name], arrays[weights])


def imported_keys(spec: TableSpec, path: str | os.PathLike[str], key_column: str | None = None) -> Keys:
    """Return the keys of a Parquet or CSV file, which need not have rows. It raises like `imported`."""
    with _opened(f"keys of table {spec.name!r}", path) as path:
        batches = table_files.read(path, spec, key_column, keys_only=True)
        return np.concatenate([np.empty(0, np.int64), *(keys for keys, _ in batches)])


@contextlib.contextmanager
def _opened(where: str, given: str | os.PathLike[str]) -> Iterator[Path]:
    """Check the path, and name it in the errors of the body."""
    path = Path(os.path.expanduser(given))
    has_parts = given and path.is_dir() and (path.suffix == ".parquet" or any(path.rglob("*.parquet")))
    if not (path.is_file() or has_parts) or path.suffix.lower() in table_files.UNREADABLE:
        problem = "is not a file of rows" if path.exists() else "does not exist"
        problem = "is a directory without .parquet files" if given and path.is_dir() and not has_parts else problem
        raise InvalidArgument(f"{where}: {str(path)!r} {problem}", f"pass a Parquet, CSV or {SAFETENSORS} file")
    try:
        yield path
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
    if ranks == [1, 2] and KEY_NAME.search(by_rank[0]):
        return by_rank[0], by_rank[1]
    if ranks == [2] and not by_rank[0].startswith(TABLES):
        return None, by_rank[0]
    if (weights := f"{spec.name}.weight") in arrays:
        others = [name for name in arrays if name != weights and _could_be_keys(name, arrays[name], arrays[weights])]
        own = [name for name in arrays if name.rpartition(".")[0] == spec.name and KEY_NAME.search(name)]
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
    if KEY_NAME.search(name):
        return one_per_row or len(array.shape) == 1
    return one_per_row and array.dtype.kind in "iu"


def _digests(metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return the array digests from the metadata of an export or a checkpoint. Other files have none."""
    try:
        return dict(
            json.loads(metadata[TEXT])["digests"] if TEXT in metadata else json.loads(metadata.get(DIGESTS, "{}"))
        )
    except KeyError, RecursionError, TypeError, ValueError:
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
