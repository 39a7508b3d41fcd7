"""Implements `paramserver table read|write|delete|save`."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, SERVERS, Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import UNCONFIRMED_NOTICE, connected, told
from paramserver.cli.flags import Flag
from paramserver.cli.models.models import MODEL, SOME, TIMEOUT
from paramserver.cli.text import SENTENCE_MAX, escape
from paramserver.common.listing import listed

if TYPE_CHECKING:
    from paramserver.worker.api.model.model import Model
    from paramserver.worker.api.model.tables import Table


def _keys(text: str) -> list[int]:
    with contextlib.suppress(ValueError):
        return [int(one) for one in text.split(",")]
    raise ValueError("expected integers, separated by commas")


def _rows(text: str) -> list[list[float]]:
    with contextlib.suppress(ValueError):
        if len(set(map(len, rows := [[float(one) for one in row.split(",")] for row in text.split(";")]))) == 1:
            return rows
    raise ValueError("expected rows of equal width, with commas between values and semicolons between rows")


@contextlib.contextmanager
def _table(values: flags.Values) -> Iterator[Table]:
    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) as client:
        yield _table_of(client.model(values["MODEL"]), values)


def _table_of(model: Model, values: flags.Values) -> Table:
    try:
        return model.tables[values["TABLE"]]
    except KeyError as error:
        raise CommandError(escape(error.args[0], SENTENCE_MAX), code=codes.USAGE) from None


def _done(values: flags.Values, what: str, count: int) -> int:
    print(json.dumps({what: count}) if values["json"] else f"{what} {count} rows of {escape(values['TABLE'])}")
    return codes.OK


def _read(values: flags.Values) -> int:
    from paramserver.worker.types.consistency import ALLOW_STALE

    keys, stored = values["keys"], None
    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) as client, told(offers_stale=True):
        model = client.model(values["MODEL"], consistency=ALLOW_STALE if values["allow_stale"] else None)
        table = _table_of(model, values)
        found = model.tables.lookup({table.name: keys}, timeout=values["timeout"])
        if found.confirmed:  # Only a leader reports which keys have a row.
            stored = table.contains(keys, timeout=values["timeout"]).tolist()
    rows = found[table.name].tolist()
    lines = (f"{key}\t{','.join(f'{one:.9g}' for one in row)}" for key, row in zip(keys, rows, strict=True))
    result = {"keys": keys, "rows": rows, "stored": stored, "confirmed": found.confirmed}
    print(json.dumps(result) if values["json"] else "\n".join(lines))
    if not values["json"] and not found.confirmed:
        print(UNCONFIRMED_NOTICE, file=sys.stderr)
    if not values["json"] and (absent := [key for key, has in zip(keys, stored or (), strict=False) if not has]):
        print(f"keys without a row, shown with their initial values: {listed(absent, ', ')}", file=sys.stderr)
    return codes.OK


def _given(values: flags.Values, *names: str) -> list[Any]:
    """Return the path of --file, or else the values of the flags that it replaces."""
    if values.given & {"file", *names} not in ({"file"}, set(names)):
        raise CommandError(f"pass either --file, or {' and '.join(f'--{one}' for one in names)}", code=codes.USAGE)
    return [values[one] for one in (["file"] if "file" in values.given else names)]


def _write(values: flags.Values) -> int:
    given = _given(values, "keys", "rows")
    with _table(values) as table:
        return _done(values, "wrote", table.write(*given, key_column=values["key_column"], timeout=values["timeout"]))


def _delete(values: flags.Values) -> int:
    given = _given(values, "keys")
    with _table(values) as table:
        return _done(
            values, "deleted", table.delete(*given, key_column=values["key_column"], timeout=values["timeout"])
        )


def _save(values: flags.Values) -> int:
    with _table(values) as table:
        return _done(values, "saved", table.save(values["PATH"], timeout=values["timeout"]))


TABLE = Flag("TABLE", "the table's name", flags.name_value, metavar="TABLE", required=True)
KEYS = Flag("--keys", "the keys, separated by commas", _keys, metavar="KEYS", repeats=True)
ROWS = Flag("--rows", "one row per key, such as '0.1,0.2;0.3,0.4'", _rows, metavar="ROWS")
FILE = Flag("--file", "read them from a CSV file, or a Parquet file or directory", flags.path, metavar="PATH")
COLUMN = Flag("--key-column", "the file's column of keys, if several could hold them", str, metavar="NAME")
STALE = Flag("--allow-stale", "without a majority of the servers, print the rows of any replica instead of failing")
PATH = Flag("PATH", "the Parquet file to write", flags.path, metavar="PATH", required=True)


def _verb(name: str, description: str, example: str, work: Callable[[flags.Values], int], *own: Flag) -> Verb:
    epilog = f"example:\n  paramserver table {name} clicks user {example} {SOME}\n"
    return Verb(description, epilog, (MODEL, TABLE, *own, SERVERS, TIMEOUT, JSON), f"table {name}", work)


READ = _verb(
    "read",
    "Print rows. A key without a row has its initial value.",
    "--keys 7,8",
    _read,
    KEYS._replace(required=True),
    STALE,
)
WRITE = _verb(
    "write",
    "Replace rows and reset their optimizer state.",
    "--keys 7 --rows 0.1,0.2",
    _write,
    KEYS,
    ROWS,
    FILE,
    COLUMN,
)
DELETE = _verb("delete", "Delete rows, and print how many existed.", "--keys 7,8", _delete, KEYS, FILE, COLUMN)
SAVE = _verb("save", "Save all stored rows of one step as Parquet.", "user.parquet", _save, PATH)
