"""Writes the rows of a table to a Parquet file."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from importlib import import_module
from pathlib import Path

from paramserver.common.atomic_files import replacing
from paramserver.numerics.tables.keys import Keys
from paramserver.numerics.types import Flat
from paramserver.worker.errors import CheckpointError, InvalidArgument


def write(path: str | os.PathLike[str], dim: int, batches: Callable[[], Iterable[tuple[Keys, Flat]]]) -> int:
    """Write the file atomically, and return the number of rows."""
    try:
        arrow, parquet = import_module("pyarrow"), import_module("pyarrow.parquet")
    except ImportError:
        raise InvalidArgument("pyarrow is not installed", "pip install 'paramserver[parquet]'") from None
    schema, count = arrow.schema([("key", arrow.int64()), ("row", arrow.list_(arrow.float32(), dim))]), 0
    try:
        with replacing(Path(path).expanduser()) as temporary, parquet.ParquetWriter(temporary, schema) as writer:
            for keys, rows in batches():
                writer.write_table(
                    arrow.table([keys, arrow.FixedSizeListArray.from_arrays(rows.ravel(), dim)], schema=schema)
                )
                count += len(keys)
    except OSError as error:
        raise CheckpointError(f"{str(path)!r} could not be written: {error.strerror or error}") from None
    return count
