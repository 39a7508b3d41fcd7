"""Reads keys and rows from NumPy, CuPy and PyTorch arrays, and returns rows as the same kind of array as the keys."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.numerics.tables.keys import Keys
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.device.arrays import array_of
from paramserver.worker.device.caller import is_cupy, on_gpu
from paramserver.worker.device.guard import guarded

_INT64 = np.dtype(np.int64)
_KEYS_HINT = "convert identifiers to 64-bit integers first, for example with a hash function"


def check_names(field: str, given: object, tables: Sequence[TableSpec]) -> None:
    """Raise InvalidArgument unless `given` is a mapping whose keys are names of these tables."""
    if not isinstance(given, Mapping):
        raise InvalidArgument(f"{field}: {type(given).__name__}", "expected a mapping with table names as its keys")
    names = [table.name for table in tables]
    if unknown := [repr(name) for name in given if name not in names]:
        hint = f"its tables are {listed(map(repr, names), ', ')}" if names else "create the model with tables="
        raise InvalidArgument(f"{field}: the model has no table {listed(unknown, ', ')}", hint)


def keys_of(table: TableSpec, keys: Any) -> Keys:
    """Return the keys as an int64 array of the same shape. uint64 keys keep their bits. Raises InvalidArgument."""
    if type(keys) is np.ndarray and keys.dtype == _INT64:
        return keys
    where = f"keys of table {table.name!r}"
    if isinstance(keys, np.ndarray) or is_cupy(keys) or hasattr(keys, "__dlpack__"):
        array = array_of(f"{table.name} keys", keys)
    else:
        try:
            array = np.asarray(keys)
        except ValueError:
            raise InvalidArgument(f"{where}: lists of different lengths", "flatten them into one list") from None
        except TypeError:  # CuPy and PyTorch do not let NumPy read from a GPU.
            raise InvalidArgument(f"{where}: a list of GPU arrays", "stack them into one array") from None
        if array.dtype.kind == "f":  # NumPy has no integer type for a list with both 1 and 2**64 - 1
            exact = np.asarray(keys, object)
            if all(isinstance(key, int) and -(2**63) <= key < 2**64 for key in exact.flat):
                array = np.array([key % 2**64 for key in exact.flat], np.uint64).reshape(exact.shape)
    if array.size and array.dtype.kind not in "iu":
        received = "strings" if array.dtype.kind in "SU" else str(array.dtype)
        raise InvalidArgument(f"{where}: expected 64-bit integers, received {received}", _KEYS_HINT)
    return array.astype(np.int64, copy=False)


def pair_of(table: TableSpec, pair: object, what: str) -> tuple[Keys, Flat]:
    """Validate a (keys, rows) pair, and return flat keys with one float32 row per key. `what` names the rows in errors.
    Raises InvalidArgument.
    """
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise InvalidArgument(f"table {table.name!r}: {type(pair).__name__}", f"expected a pair of keys and {what}")
    keys, rows = keys_of(table, pair[0]), array_of(f"{table.name} {what}", pair[1])
    shape = (*keys.shape, table.dim)
    if rows.shape != shape and (keys.size or rows.size):
        cause = f"{what} of table {table.name!r}: expected shape {shape}, received shape {rows.shape}"
        raise InvalidArgument(cause, f"pass one row of {table.dim} values per key")
    if rows.size and rows.dtype.kind != "f":
        raise InvalidArgument(f"{what} of table {table.name!r}: expected floats, received {rows.dtype}")
    if rows.dtype != FLOAT:
        with np.errstate(all="ignore"):  # Values that overflow float32 become infinite, and callers check for that.
            rows = rows.astype(FLOAT)
    return keys.reshape(-1), np.ascontiguousarray(rows).reshape(-1, table.dim)


def room_for_rows(keys: Any, dim: int) -> Any:
    """Allocate the result of `like` in advance for CuPy keys. Return None for other keys. Raises DeviceFailed.

    CuPy reuses freed memory within the stream that allocated it, so only the caller's thread may allocate a result.
    """
    if not is_cupy(keys):
        return None
    with guarded("memory for rows"), on_gpu(keys.device):
        return sys.modules["cupy"].empty((*keys.shape, dim), FLOAT)


def like(keys: Any, rows: Flat) -> Any:
    """If `keys` is a CuPy or PyTorch array, convert the rows to that library and device.

    On a thread other than the caller's, fill the result of `room_for_rows` instead.
    """
    if is_cupy(keys):
        with guarded("copying rows to the device"), on_gpu(keys.device):
            return sys.modules["cupy"].asarray(rows)
    torch = sys.modules.get("torch")  # a PyTorch tensor can only exist if the caller has imported PyTorch
    if torch is not None and isinstance(keys, torch.Tensor):
        return torch.from_numpy(rows).to(keys.device)
    return rows
