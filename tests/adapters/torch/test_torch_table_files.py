"""Parquet and CSV files of rows, as this package and pandas write them. This environment has both libraries."""

import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import paramserver
from paramserver import cli
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.numerics.tables.spec import Member, TableSpec
from paramserver.worker.checkpoint import table_files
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
    "more columns": pd.DataFrame({"userId": KEYS, "score": 0.5, "title": "Up", "row": list(ROWS)}),
    "unsigned": WIDE.add_prefix("e").assign(key=KEYS.astype(np.uint64)),
    "text keys": WIDE.add_prefix("e").assign(id=KEYS.astype(str)),
    "index": WIDE.set_axis(KEYS),
    "named index": WIDE.set_axis(pd.Index(KEYS, name="user")),
}
WRITERS = {
    "a.parquet": lambda frame, path: frame.to_parquet(path),
    "a.csv": lambda frame, path: frame.to_csv(path),
    "a.csv.gz": lambda frame, path: frame.to_csv(path, index=frame.index[0] != 0),
    "a.tsv": lambda frame, path: frame.to_csv(path, sep="\t"),
    "b.csv": lambda frame, path: frame.to_csv(path, sep=";", decimal=",", encoding="utf-8-sig", quoting=1),
}


def contents(path, **options):
    return {
        int(key): row.tolist()
        for keys, rows in imported(SPEC, path, **options)()
        for key, row in zip(keys, rows, strict=True)
    }


@pytest.mark.parametrize("file", WRITERS)
@pytest.mark.parametrize("form", FRAMES)
@pytest.mark.each_value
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
        (FRAMES["wide"].assign(e3=np.nan, score=0.5), "not finite|not a number"),
        (FRAMES["arrays"].assign(key=list("abc")), "'a' is not an exact 64-bit integer"),
        (FRAMES["lists"].assign(item_id=KEYS), "cannot tell which column has the keys"),
    ],
)
@pytest.mark.each_value
def test_a_bad_file_is_rejected_with_its_cause(tmp_path, file, frame, cause):
    WRITERS[file](frame, tmp_path / file)
    with pytest.raises(CheckpointError, match=cause):
        contents(tmp_path / file)


@pytest.mark.parametrize("file", ["a.parquet", "a.csv"])
@pytest.mark.parametrize("values", [WIDE, FRAMES["arrays"][["row"]]], ids=["wide", "lists"])
@pytest.mark.parametrize(
    ("name", "altered", "other"),
    [
        ("movieId", pd.DataFrame.reset_index, "'index'"),
        ("movie", lambda frame: frame.astype({"movie": float}).assign(genre_id=[4, 5, 7]), "'genre_id'"),
        ("movieId", lambda frame: frame.assign(clicks=3), "'clicks'"),
        ("movieId", lambda frame: frame.set_axis([9, 2, 4]), "the index"),
        ("movie", lambda frame: frame.assign(code=list("abc")), "'code'"),
    ],
)
@pytest.mark.each_value
def test_the_user_chooses_among_several_candidates(tmp_path, file, values, name, altered, other):
    WRITERS[file](altered(values.rename(columns=str).assign(**{name: [11, 25, 32]})), path := tmp_path / file)
    for read in (imported, imported_keys):
        with pytest.raises(CheckpointError, match=f"has the keys: (?=.*'{name}').*{other}"):
            read(SPEC, path)
    assert contents(path, key_column=name) == dict(zip([11, 25, 32], ROWS.tolist(), strict=True))


def test_row_numbers_replace_neither_text_ids_nor_lost_ones(tmp_path):
    WIDE.add_prefix("e").assign(code=list("abc")).to_parquet(path := tmp_path / "a.parquet")
    with pytest.raises(CheckpointError, match="'code'"):
        contents(path)
    assert list(contents(path, key_column="")) == [0, 1, 2]
    pq.write_table(pa.Table.from_pandas(FRAMES["lists"]).slice(2), path)
    assert list(contents(path)) == [7]
    pq.write_table(pa.Table.from_pandas(WIDE.set_axis(pd.RangeIndex(5, 8))).slice(1), path)
    with pytest.raises(CheckpointError, match="are lost"):
        contents(path)


def test_a_partitioned_directory_of_spark_vectors_is_read(tmp_path, caplog):
    caplog.set_level("INFO", "paramserver")
    dense = {"type": 1, "size": None, "indices": None, "values": ROWS[0].tolist()}
    sparse = {"type": 0, "size": DIM, "indices": [1], "values": [0.5]}
    table = pa.table({"id": [4, 6, 8], "features": [dense, sparse, sparse | {"indices": [], "values": []}]})
    pq.write_to_dataset(table, tmp_path, partition_cols=["id"])
    (tmp_path / "_SUCCESS").touch()
    assert contents(tmp_path) == {4: ROWS[0].tolist(), 6: [0, 0.5] + [0] * (DIM - 2), 8: [0] * DIM}
    assert "the keys are in column 'id'" in caplog.text
    pq.write_table(table.rename_columns(["id", "row"]), tmp_path / "other.parquet")
    with pytest.raises(CheckpointError, match=r"other\.parquet' has the columns .* same columns"):
        contents(tmp_path)
    (tmp_path / "_delta_log").mkdir()
    with pytest.raises(CheckpointError, match="outdated"):
        contents(tmp_path)


def test_the_columns_of_parts_are_matched_by_name(tmp_path):
    with pytest.raises(InvalidArgument, match="is a directory without"):
        contents(tmp_path)
    for key, order in enumerate((1, -1)):
        columns = [("key", [key]), *(("v" * (at + 1), [one]) for at, one in enumerate(ROWS[key]))]
        pq.write_table(pa.table(dict(columns[::order])), tmp_path / f"{key}.parquet")
    assert contents(tmp_path) == dict(enumerate(ROWS[:2].tolist()))


def test_a_large_row_group_is_read_in_slices(tmp_path):
    rows = pa.FixedSizeListArray.from_arrays(np.random.default_rng(0).random(10_000 * 1024, np.float32), 1024)
    pq.write_table(pa.table({"key": np.arange(len(rows)), "row": rows}), path := tmp_path / "a", use_dictionary=False)
    before, spec = pa.total_allocated_bytes(), TableSpec(1024, SPEC.optimizer, len(rows))
    assert max(pa.total_allocated_bytes() - before for _ in table_files.read(path, spec)) < path.stat().st_size / 2


@pytest.mark.parametrize("line", ["sep=,", "Customers", "# from the warehouse, today"])
def test_a_line_above_the_header_is_skipped(tmp_path, line):
    (tmp_path / "a.csv").write_text(f"{line}\n" + FRAMES["wide"].to_csv())
    (tmp_path / "b.csv").write_text(FRAMES["wide"].to_csv())
    assert contents(tmp_path / "a.csv") == contents(tmp_path / "b.csv")


@pytest.mark.parametrize(
    "text", ["0\n5\n", ",name,mail\n0,Ann,a\n", "name,age\nAnn,31\n", "0,7\n1,9\n", ",count\n0,9\n1,4\n"]
)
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
        pd.read_parquet(path).rename(columns={"key": "movieId"}).reset_index().to_parquet(path)
        for verb, stored in (("delete", False), ("write", True)):
            command = ["table", verb, "files-again", "b", "--file", str(path), "--servers", servers]
            assert cli.main(command) != 0
            assert cli.main([*command, "--key-column", "movieId"]) == 0
            assert (table.contains([1, 2, 8]).tolist(), capsys.readouterr().out.split()[1]) == ([stored] * 3, "3")
        assert table.lookup([1, 2, 8], consistency=paramserver.LINEARIZABLE).tolist() == ROWS.tolist()


def write_part(path, key):
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"key": [key], "row": [ROWS[0].tolist()]}), path)


def test_only_the_committed_parts_of_databricks_jobs_are_read(tmp_path, caplog):
    """Job 3 has replaced job 1, and one of its tasks ran twice. Job 2 failed, and job 4 has no markers left."""
    jobs = {10: 1, 20: 2, 30: 3, 31: 3, 40: 4}
    parts = {key: f"part-00000-tid-{job}-{key}-c000.snappy.parquet" for key, job in jobs.items()}
    for key, name in parts.items():
        write_part(tmp_path / name, key)
    write_part(tmp_path / "day=2" / parts[20], 21)
    for marker in "_started_1", "_started_2", "_started_3", "day=2/_started_2":
        (tmp_path / marker).touch()
    (tmp_path / "_committed_1").write_text(json.dumps({"added": [parts[10]], "removed": []}))
    (tmp_path / "_committed_3").write_text(json.dumps({"added": [parts[30]], "removed": [parts[10]]}))
    assert contents(tmp_path).keys() == {30, 40}
    assert parts[20] in caplog.text
    with pytest.raises(CheckpointError, match="none that are committed"):
        contents(tmp_path / "day=2")
    write_part(tmp_path / "renamed.parquet", 50)
    with pytest.raises(CheckpointError, match="job 2 has started but not committed"):
        contents(tmp_path)
    (tmp_path / "_committed_2").write_text("{")
    with pytest.raises(CheckpointError, match="_committed_2 is corrupt"):
        contents(tmp_path)


@pytest.mark.parametrize("mark", ["_spark_metadata", "_delta_log", "metadata/v1.metadata.json"])
def test_a_data_set_with_its_own_list_of_parts_is_rejected(tmp_path, mark):
    write_part(tmp_path / "day=1" / "part.parquet", 1)
    (tmp_path / mark).mkdir(parents=True)
    for path in tmp_path, tmp_path / "day=1":
        with pytest.raises(CheckpointError, match="missing or outdated"):
            contents(path)
