"""Parquet and CSV files of rows, as this package and pandas write them. This environment has both libraries."""

import numpy as np
import pandas as pd
import pytest

import paramserver
from paramserver import cli
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.numerics.tables.spec import Member, TableSpec
from paramserver.worker.checkpoint.table_import import imported, imported_keys
from paramserver.worker.tables.names import shared_name

DIM = 12
SPEC = paramserver.table(DIM, paramserver.sgd(1.0), max_rows=100).named("sparse.user")
KEYS = np.array([-5, 2**60 + 1, 7])
ROWS = (np.arange(3 * DIM, dtype=np.float32).reshape(3, DIM) - 9) / 64
WIDE = pd.DataFrame(ROWS)
FRAMES = {
    "arrays": pd.DataFrame({"key": KEYS, "row": list(ROWS)}),
    "lists": pd.DataFrame({"embedding": ROWS.tolist(), "user_id": KEYS}),
    "lists of scalars": pd.DataFrame({"user": KEYS, "vector": [list(row) for row in ROWS]}),
    "wide": WIDE.add_prefix("e").assign(customer=KEYS),
    "sorted by name": WIDE.add_prefix("e").assign(key=KEYS, title="Up", day=pd.Timestamp(0)).sort_index(axis=1),
    "odd text": WIDE.add_prefix("e").assign(key=KEYS, a=["1984", "Up", "Heat"], b=["[REC]", "2 Guns", "#1"]),
    "missing text": WIDE.add_prefix("e").assign(key=KEYS, title=[None, "Up", None], note=None),
    "more columns": pd.DataFrame({"User Id": KEYS, "clicks": 3, "row": list(ROWS)}),
    "unsigned": WIDE.add_prefix("e").assign(key=KEYS.astype(np.uint64)),
    "text keys": WIDE.add_prefix("e").assign(id=KEYS.astype(str)),
    "index": WIDE.set_axis(KEYS),
    "named index": WIDE.set_axis(pd.Index(KEYS, name="user")),
}
WRITERS = {
    "a.parquet": lambda frame, path: frame.to_parquet(path),
    "a.csv": lambda frame, path: frame.to_csv(path),
    "a.csv.gz": lambda frame, path: frame.to_csv(path, index=frame.index[0] != 0),
    "a.tsv": lambda frame, path: frame.to_csv(path, sep="\t", encoding="utf-16"),
    "b.csv": lambda frame, path: frame.to_csv(path, sep=";", decimal=",", encoding="utf-8-sig", quoting=1),
}


def contents(path):
    return {
        int(key): row.tolist() for keys, rows in imported(SPEC, path)() for key, row in zip(keys, rows, strict=True)
    }


@pytest.mark.parametrize("file", WRITERS)
@pytest.mark.parametrize("form", FRAMES)
def test_the_forms_of_pandas_are_read(tmp_path, form, file):
    WRITERS[file](FRAMES[form], path := tmp_path / file)
    assert contents(path) == dict(zip(KEYS.tolist(), ROWS.tolist(), strict=True))
    assert imported_keys(SPEC, path).tolist() == KEYS.tolist()


def test_a_range_index_a_missing_header_and_a_series_give_the_keys(tmp_path):
    WIDE.set_axis(pd.RangeIndex(10, 16, 2)).to_parquet(path := tmp_path / "rows")
    assert list(contents(path)) == [10, 12, 14]
    FRAMES["index"].to_csv(path, header=False)
    assert list(contents(path)) == KEYS.tolist()
    for options in ({}, {"index": False, "header": False}):
        pd.Series(KEYS).to_csv(path, **options)
        assert imported_keys(SPEC, path).tolist() == KEYS.tolist()


@pytest.mark.parametrize("file", ["a.parquet", "a.csv"])
@pytest.mark.parametrize(
    ("frame", "cause"),
    [
        (FRAMES["arrays"].assign(key=[1, 2, 1]), "key 1 is repeated"),
        (FRAMES["wide"].drop(columns="e0"), "expected 12 values for each key in 'customer', found 11"),
        (FRAMES["arrays"].assign(row=[[1.0] * DIM, [1.0], [1.0] * DIM]), "has 1 values, but key -5 has 12"),
        (FRAMES["wide"].assign(e3=[1, np.nan, 1]), "not finite|not a number"),
        (FRAMES["arrays"].assign(key=KEYS.astype(float)), "not an exact 64-bit integer"),
        (FRAMES["wide"].assign(e3=["1.5", "(1.5)", "1.5"]), "not a number"),
        (FRAMES["wide"].assign(e3=["N/A", "1", "1"], score=0.5), "column 'e3' has 'N/A' for key -5"),
        (FRAMES["wide"].assign(e3=np.nan, score=0.5), "found 13|not a number"),
        (FRAMES["arrays"].assign(key=list("abc")), "'a' is not an exact 64-bit integer"),
        (FRAMES["lists"].assign(item_id=KEYS), "cannot tell which column has the keys"),
    ],
)
def test_a_bad_file_is_rejected_with_its_cause(tmp_path, file, frame, cause):
    WRITERS[file](frame, tmp_path / file)
    with pytest.raises(CheckpointError, match=cause):
        contents(tmp_path / file)


def test_a_line_above_the_header_is_named(tmp_path):
    (tmp_path / "a.csv").write_text("sep=,\n" + FRAMES["wide"].to_csv())
    with pytest.raises(CheckpointError, match="the first line, 'sep=,', has 2"):
        contents(tmp_path / "a.csv")


@pytest.mark.parametrize("text", ["0\n5\n", ",name,mail\n0,Ann,a\n", "name,age\nAnn,31\n"])
def test_no_row_is_deleted_on_a_guess(tmp_path, text):
    (tmp_path / "keys.csv").write_text(text)
    with pytest.raises(CheckpointError, match="name the column of keys"):
        imported_keys(SPEC, tmp_path / "keys.csv")


def test_a_saved_table_starts_writes_and_deletes_rows(servers, tmp_path, capsys):
    members = tuple(Member(name, 9, 0.0, 1) for name in "ab")
    tables = {shared_name(DIM, "ab"): TableSpec(DIM, SPEC.optimizer, 18, members=members)}
    path = tmp_path / "b.parquet"
    with paramserver.connect(servers) as client:
        table = client.model("files", tables=tables, initial_rows={"b": ([1, 2, 8], ROWS)}).tables["b"]
        with pytest.raises(InvalidArgument, match="saved as Parquet"):
            table.save(tmp_path / "b.csv")
        table.save(path)
        table = client.model("files-again", tables=tables, initial_rows={"b": path}).tables["b"]
        for verb, stored in (("delete", False), ("write", True)):
            assert cli.main(["table", verb, "files-again", "b", "--file", str(path), "--servers", servers]) == 0
            assert (table.contains([1, 2, 8]).tolist(), capsys.readouterr().out.split()[1]) == ([stored] * 3, "3")
        assert table.lookup([1, 2, 8], consistency=paramserver.LINEARIZABLE).tolist() == ROWS.tolist()
