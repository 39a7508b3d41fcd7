"""Writes the rows of a table as Parquet, and reads them from Parquet or CSV as pandas, Polars and Spark write them.

A file has a column of keys, or has the keys as its index. The other columns hold one value each, or a list per row.
Any further columns are ignored. If several columns could hold the keys, the user has to choose one.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import import_module
from itertools import chain, islice
from pathlib import Path
from string import digits
from typing import Any, TypeAlias

import numpy as np

from paramserver.common.atomic_files import replacing
from paramserver.common.delimited import DelimitedFile, Line, split, trimmed
from paramserver.common.listing import listed
from paramserver.common.textfiles import TextFileError
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.numerics.tables.keys import Keys
from paramserver.numerics.tables.pages import PAGE_BYTES
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.checkpoint.csv_head import KEY, KEY_NAME, table_head, without_footer
from paramserver.worker.checkpoint.table_parts import committed_parts

_INDEX = re.compile(r"|Unnamed: \d+(\.\d+)?|__index_level_\d+__|__null_dask_index__")
"""The names that pandas and Dask give to an index without a name."""
_FIRST = "first"
"""The name of the first column in a CSV file without a header. The others have their numbers."""
_LOST = "<lost>"
"""The cells of an index whose stored range does not describe the file's rows."""
_WHOLE = re.compile(rf"([+-]?\d+([.,]0+|([.,]\d+)?[eE]\+\d+)?|{_LOST})$")
_LIST = re.compile(r"\[|\(.*,")
_NUMPY_TYPE = re.compile(r"np\.float\d+")
_LIST_MARKS = str.maketrans("[](),", "     ")
_NUMBER = re.compile(r"(?!\d{4}-\d\d-)[(+−-]?(inf|[.,]?\d[\d\s.,eE+−)-]*)$")
"""Also matches forms that are then rejected, such as "(1.5)". It does not match a date."""
UNREADABLE = (".json", ".jsonl", ".npy", ".npz", ".pt", ".pth", ".pkl", ".xlsx", ".zip")
_OTHER_FORMATS = (*UNREADABLE, ".csv", ".tsv", ".txt", ".csv.gz", ".tsv.gz", ".safetensors")
_LAYOUT = "begin with one header line, name the column of keys 'key', and keep only that column and the values"

Batch: TypeAlias = tuple[Sequence[str], Sequence[Any]]
"""The names of a file's columns, and some consecutive cells of each."""


def _arrow() -> tuple[Any, Any]:
    try:
        return import_module("pyarrow"), import_module("pyarrow.parquet")
    except ImportError:
        raise InvalidArgument("pyarrow is not installed", "pip install 'paramserver[parquet]'") from None


def write(path: str | os.PathLike[str], dim: int, batches: Callable[[], Iterable[tuple[Keys, Flat]]]) -> int:
    """Write the file atomically, and return the number of rows."""
    if Path(path).name.lower().endswith(_OTHER_FORMATS):
        raise InvalidArgument(f"{str(path)!r}: a table is saved as Parquet", "end the name with .parquet")
    arrow, parquet = _arrow()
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


def read(
    path: Path, spec: TableSpec, key_column: str | None = None, *, keys_only: bool = False
) -> Iterator[tuple[Keys, Flat]]:
    """Yield batches of keys and rows. With `keys_only`, the rows may be empty. Raises CheckpointError or OSError."""
    reader: Callable[[Path, int], Iterator[Batch]] = _directory
    if not path.is_dir():
        with path.open("rb") as file:
            reader = _parquet if file.read(4) == b"PAR1" else _csv
    first: Sequence[str] = ()
    for names, columns in reader(path, max(1, PAGE_BYTES // (16 + 4 * spec.dim))):
        if not first:
            first, (key, others) = names, _layout(spec, names, columns, key_column, keys_only=keys_only)
            if reader is _csv and key_column is None and _may_be_a_row(names, key):
                raise CheckpointError(f"the first line may be a header, or the row of key {names[key]}", _LAYOUT)
            level = logging.WARNING if key_column is None and _is_doubtful(names, key, columns[key]) else logging.INFO
            logging.getLogger("paramserver").log(level, "%s: the keys are in column %s", path, _shown([names[key]]))
        keys = _keys(names[key], columns[key])
        values = [_values(names[at], columns[at], keys) for at in others or ()]
        rows = np.concatenate([np.empty((len(keys), 0), FLOAT), *values], axis=1)
        if others is not None and rows.shape[1] != spec.dim:
            found = f"{rows.shape[1]} in the numeric columns {listed((repr(names[at]) for at in others), ', ')}"
            raise CheckpointError(f"expected {spec.dim} values for each key in {names[key]!r}, found {found}", _LAYOUT)
        yield keys, rows


def _may_be_a_row(names: Sequence[str], key: int) -> bool:
    """Return whether a header has a key in place of that column's name. pandas numbers columns that have no names."""
    is_numbered = names[0] == _FIRST or _counts_rows(names[1:])
    return not is_numbered and bool(KEY.fullmatch(names[key]))


def _is_doubtful(names: Sequence[str], key: int, keys: Any) -> bool:
    """Return whether the keys may be mere row numbers, or the header may be a row with an invalid key."""
    if _INDEX.fullmatch(names[key]) and _counts_rows(keys):
        return True
    has_values = any(_LIST.match(name) or (_NUMBER.match(name) and not name.isdigit()) for name in names)
    return has_values and not KEY_NAME.search(names[key])


def _directory(path: Path, size: int, *, within: bool = False) -> Iterator[Batch]:
    """Read the parts of a Parquet data set in one column order. A subdirectory `NAME=VALUE` adds a column."""
    parts = committed_parts(path)
    # A partition can be left without valid parts, for example if only a failed job wrote to it.
    if not parts and not (within and any(path.glob("[!._]*"))):
        raise CheckpointError(f"the directory {path.name!r} has no Parquet files, or none that are committed")
    first: Sequence[str] = ()
    for part in parts:
        name, partitioned, value = part.name.partition("=") if part.is_dir() else ("", "", "")
        for names, columns in _directory(part, size, within=True) if part.is_dir() else _parquet(part, size):
            if partitioned and name not in names:
                names, columns = [*names, name], [*columns, np.full(len(columns[0]), value, object)]
            if names != (first := first or names):
                if sorted(names) != sorted(first) or len(set(names)) < len(names):
                    cause = f"{str(part)!r} has the columns {_shown(names)}, but earlier parts have {_shown(first)}"
                    raise CheckpointError(cause, "write all parts with the same columns, or move this part away")
                columns = [columns[names.index(one)] for one in first]
            yield first, columns


def _parquet(path: Path, size: int) -> Iterator[Batch]:
    arrow, parquet = _arrow()
    try:
        # With the default buffering, pyarrow reads complete row groups, and keeps them all.
        with parquet.ParquetFile(path, pre_buffer=False, buffer_size=1 << 16) as file:
            # pandas stores an index of evenly spaced numbers only in the metadata, where it can become outdated.
            ranges, done, rows = {}, 0, file.metadata.num_rows
            for one in (file.schema_arrow.pandas_metadata or {}).get("index_columns", ()):
                if isinstance(one, dict):
                    ranges[str(one["name"] or "")] = range(one["start"], one["stop"], one["step"])
            if (unnamed := ranges.get("")) and unnamed == range(len(unnamed)) != range(rows):
                del ranges[""]  # These are the row numbers of the first chunk.
            for batch in file.iter_batches(size):
                at, done = slice(done, done + len(batch)), done + len(batch)
                columns = [np.array(one[at] if len(one) == rows else [_LOST] * len(batch)) for one in ranges.values()]
                yield [*ranges, *batch.schema.names], [*columns, *map(_cells, batch.columns)]
    except arrow.ArrowException as error:
        raise CheckpointError(
            f"invalid Parquet file {path.name!r}: {str(error)[:200]}", "the file is corrupt"
        ) from None


def _cells(column: Any) -> Any:
    """Convert an Arrow column. Spark ML stores a vector as a struct, which has indices if it is sparse."""
    cells = column.to_numpy(zero_copy_only=False)
    for at, cell in enumerate(cells if str(column.type).startswith("struct") else ()):
        if cell and cell.keys() == {"type", "size", "indices", "values"}:
            cells[at] = cell["values"]
            if cell["indices"] is not None:
                cells[at] = np.bincount(cell["indices"], cell["values"], int(cell["size"]))
    return cells


def _csv(path: Path, size: int) -> Iterator[Batch]:
    try:
        file = DelimitedFile(path)
        head, separator = table_head(file)
        if not (first := next(_rows(head, separator), [])):
            raise CheckpointError("the file is empty", _LAYOUT)
        start, shown = head[0][0], head[0][1].strip()[:40]
        body = without_footer(file.lines(start + 1), separator, len(trimmed(first)))
        if separator == " ":  # The reader ignores spaces at the end of a line, but they may mark an empty last cell.
            body = ((line, f'{text}""' if text.endswith(" ") else text) for line, text in body)
        rows = _rows(chain(head[:1], body), separator)
        leading = list(islice(rows, size + 1))
        # A separator at the end of a line adds a cell that belongs to no column.
        names = first[: max(len(trimmed(row)) for row in leading)]
        if names == [str(at) for at in range(len(names))]:
            raise CheckpointError(f"the first line, {shown!r}, may be a header or a row", _LAYOUT)
        if _NUMBER.match(names[0]) or names[0].startswith("["):
            rows, names = chain(leading, rows), [_FIRST, *map(str, range(1, len(names)))]
        else:
            rows = chain(leading[1:], rows)
        while batch := list(islice(rows, size)):
            if odd := next((row for row in batch if len(row) < len(names) or any(row[len(names) :])), None):
                cause = f"the line {separator.join(odd)[:40]!r} has {len(odd)} fields, but the first line"
                raise CheckpointError(f"{cause}, {shown!r}, has {len(names)}", _LAYOUT)
            columns = islice(zip(*batch, strict=False), len(names))
            yield names, [np.array(cells, object) for cells in columns]
    except TextFileError as error:
        raise CheckpointError(f"neither Parquet nor valid CSV: {error.cause}", error.hint) from None


def _rows(lines: Iterable[Line], separator: str) -> Iterator[list[str]]:
    """Yield the cells of each row that is not empty."""
    return filter(any, ([cell.strip() for cell in cells] for _, cells in split(lines, separator)))


def _layout(
    spec: TableSpec, names: Sequence[str], columns: Sequence[Any], key_column: str | None, *, keys_only: bool
) -> tuple[int, list[int] | None]:
    """Return the positions of the keys and of the values. With `keys_only`, values only confirm an index."""
    every = range(len(names))
    named = [at for at in every if not _INDEX.fullmatch(names[at])]
    like_keys = [at for at in named if KEY_NAME.search(names[at]) or f".{spec.name}".endswith(f".{names[at]}")]
    if key_column is None:
        found = [at for at in named if names[at].lower() in ("key", "keys")]
    elif not (found := [at for at in every if names[at] == key_column]):
        _check_header(names)
        raise CheckpointError(f"there is no column {key_column!r}", f"there are {_shown(names)}")
    values, certain = _value_columns(spec.dim, names, columns, [at for at in named if at not in found + like_keys])
    if not found:
        certain |= bool(like_keys) and len(values) == spec.dim and not keys_only  # The rows need all other numbers.
        certain &= not (keys_only and names[0] == _FIRST)  # Without a header, the numbered names prove nothing.
        rest = [at for at in every if not (certain and at in values)]
        found = [at for at in rest if at in like_keys or at not in named or _mostly(_WHOLE, columns[at])]
        # pandas adds row numbers to most files. In the result of `value_counts()`, they can be ids.
        if "count" not in names:
            found = [at for at in found if at in named or not _counts_rows(columns[at])] or found
        if all(at not in like_keys or names[at].lower() == "index" for at in found):  # The ids may be text.
            found += [
                at for at in named if at not in found + values and not _mostly(_NUMBER, columns[at], if_empty=True)
            ]
    if len(found) != 1:
        _check_header(names)
        cause = f"cannot tell which column has the keys: {_shown(names[at] for at in found or every)}"
        raise CheckpointError(
            cause, "name the column of keys 'key', or pass key_column= (--key-column) to write or delete"
        )
    unconfirmed = found[0] not in named and key_column is None and len(names) > 1
    return found[0], None if keys_only and not unconfirmed else [at for at in values if at != found[0]]


def _check_header(names: Sequence[str]) -> None:
    """Explain why the keys were not found, if the first line does not look like the only header."""
    unnamed = sum(not name or name.startswith("Unnamed: ") for name in names)
    if unnamed > 1:
        raise CheckpointError(
            f"the first line leaves {unnamed} of {len(names)} columns without a name, so it may be a title or one of "
            "several header rows",
            "keep exactly one header row, and name the column of keys 'key'",
        )


def _value_columns(dim: int, names: Sequence[str], columns: Sequence[Any], among: list[int]) -> tuple[list[int], bool]:
    """Return the columns that may hold the values, and whether their form proves that."""
    if lists := [at for at in among if _mostly(_LIST, columns[at])]:
        return lists, True
    # An empty column is ignored, unless its name is like that of a value, such as e0.
    numeric = [at for at in among if _mostly(_NUMBER, columns[at], if_empty=names[at][-1] in digits)]
    stems = {at: names[at].rstrip(digits) for at in numeric if names[at][-1] in digits}
    if len(stems) == dim > 1 == len(set(stems.values())):
        # Columns such as e0, e1, e10, e2 are in the order of their numbers, however the file has sorted them.
        return sorted(stems, key=lambda at: int(names[at][len(stems[at]) :])), True
    return numeric, False


def _counts_rows(cells: Any) -> bool:
    return all(str(cell) in (str(at), "") for at, cell in enumerate(cells))


def _shown(names: Iterable[str]) -> str:
    return listed((repr(name) + " (the index)" * bool(_INDEX.fullmatch(name)) for name in names), ", ")


def _mostly(form: re.Pattern[str], cells: Any, *, if_empty: bool = False) -> bool:
    """Return whether at least half of the first cells have this form, without counting missing values."""
    present = [text for text in map(str, cells[:100]) if text not in ("", "nan", "None", "NaT")]
    return 2 * sum(bool(form.match(text)) for text in present) >= len(present) if present else if_empty


def _keys(name: str, cells: Any) -> Keys:
    if cells.dtype.kind in "iu":
        return np.asarray(cells.astype(np.int64))
    if str(cells[0]) == _LOST:
        cause = f"the keys in {_shown([name])} are lost: pandas stored a range that does not match the number of rows"
        raise CheckpointError(cause, "call reset_index() before you write chunks or filter the table")
    keys, exact = [], 2**53 if cells.dtype.kind != "f" else 2 ** (np.finfo(cells.dtype).nmant + 1)
    for text in map(str, cells.tolist()):
        found = KEY.fullmatch(text)
        # A large float has lost its last digits.
        if not found or not -(2**63) <= int(found[1]) < 2**64 or (found[2] and abs(int(found[1])) >= exact):
            hint = "store the keys as integers, and hash strings first"
            raise CheckpointError(f"column {name!r}: {text[:40]!r} is not an exact 64-bit integer", hint)
        keys.append(int(found[1]) % 2**64)
    return np.array(keys, np.uint64).view(np.int64)


def _values(name: str, cells: Any, keys: Keys) -> Flat:
    """Return a column of numbers or of lists as a matrix."""

    def numbers(cell: Any) -> Any:
        if isinstance(cell, str) and _LIST.match(cell):
            return _NUMPY_TYPE.sub(" ", cell).translate(_LIST_MARKS).split()
        # A field is a single number, so a comma in it is a decimal comma.
        return cell.replace(",", ".") if isinstance(cell, str) else cell

    with np.errstate(all="ignore"):  # A value beyond float32 becomes infinite, which the callers reject.
        if cells.dtype.kind in "iuf":
            return np.asarray(cells.astype(FLOAT)[:, None])
        if isinstance(cells[0], str):
            with contextlib.suppress(ValueError):  # Lists, decimal commas and invalid cells are handled below.
                return np.array(cells.tolist(), FLOAT)[:, None]
        rows: list[Flat] = []
        for key, cell in zip(keys, cells, strict=True):
            try:
                rows.append(np.array(numbers(cell), FLOAT).reshape(-1))
            except TypeError, ValueError:
                cause = f"column {name!r} has {str(cell)[:40]!r} for key {key}, which is not a number or a list of them"
                raise CheckpointError(cause, _LAYOUT) from None
            if len(rows[-1]) != len(rows[0]):
                raise CheckpointError(f"key {key} has {len(rows[-1])} values, but key {keys[0]} has {len(rows[0])}")
        return np.stack(rows)
