"""Importing embedding tables from files, and rejecting corrupt files."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import paramserver
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.table_import import imported

COMPAT = Path(__file__).parents[5] / "compat" / "checkpoint-6.npz"
SPEC = paramserver.table(3, paramserver.sgd(0.1), max_rows=6).named("users")
KEYS, ROWS = np.array([5, -1, 2**62, 0]), np.arange(12, dtype=np.float32).reshape(4, 3) / 4


def save_and_import(tmp_path, arrays):
    save_file(arrays, tmp_path / "rows.safetensors")
    keys, rows = zip(*imported(SPEC, tmp_path / "rows.safetensors")(), strict=True)
    return np.concatenate(keys).tolist(), np.concatenate(rows).tolist()


@pytest.mark.parametrize("header", [",values,,\nkey,a,b,c", ",values,,\nid,e0,e1,e2"])
def test_a_second_header_row_is_named_as_the_cause(tmp_path, header):
    (tmp_path / "rows.csv").write_text(f"{header}\n5,1,2,3\n7,4,5,6\n")
    with pytest.raises(CheckpointError, match="a title or one of several header rows"):
        list(imported(SPEC, tmp_path / "rows.csv")())


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16, np.float32, np.float64])
def test_rows_of_any_float_type_are_imported(tmp_path, dtype):
    assert save_and_import(tmp_path, {"keys": KEYS, "weights": ROWS.astype(dtype)}) == (KEYS.tolist(), ROWS.tolist())


@pytest.mark.parametrize(
    ("arrays", "keys"),
    [
        (
            {
                "tables/users/keys": KEYS,
                "tables/users/weights": ROWS,
                "tables/b/keys": -KEYS,
                "tables/b/weights": -ROWS,
            },
            KEYS,
        ),
        ({"ids": KEYS.astype(np.uint64), "vectors": ROWS}, KEYS),
        ({"ids": np.arange(4, 8, dtype=np.int32), "vectors": ROWS}, range(4, 8)),
        ({"weight": ROWS}, range(4)),
        ({"users.weight": ROWS, "items.weight": -ROWS, "bias": ROWS[0]}, range(4)),
        ({"users.weight": ROWS, "encoder.position_ids": np.arange(4)[None], "steps": np.array(7)}, range(4)),
        ({"users.ids": KEYS, "users.weight": ROWS, "items.ids": KEYS + 1, "items.weight": -ROWS}, KEYS),
    ],
)
def test_the_usual_layouts_are_recognized(tmp_path, arrays, keys):
    assert save_and_import(tmp_path, arrays) == (list(keys), ROWS.tolist())


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"keys": np.array([1, 7, 2, 7]), "weights": ROWS}, "key 7 is repeated"),
        ({"keys": KEYS[:3], "weights": ROWS}, "expected 4 integer keys"),
        ({"keys": KEYS.astype(np.float32), "weights": ROWS}, "integer keys, found .* float32"),
        ({"keys": KEYS, "weights": ROWS.T.copy()}, r"shape \(rows, 3\), found \(3, 4\)"),
        ({"keys": KEYS, "weights": ROWS.reshape(-1)}, r"shape \(rows, 3\)"),
        ({"keys": KEYS, "weights": ROWS.astype(np.int8)}, "floats, found int8"),
        ({"keys": KEYS, "weights": ROWS > 1}, "floats, found BOOL"),
        ({"keys": KEYS, "weights": np.where(ROWS == 1, np.nan, ROWS)}, "row of key -1 is not finite"),
        ({"keys": KEYS, "weights": ROWS.astype(np.float64) * 1e300}, "row of key 5 is not finite"),
        ({"weight": np.zeros((7, 3), np.float32)}, "7 rows do not fit into max_rows=6"),
        ({"a": ROWS, "b": ROWS}, r"cannot tell which arrays .* 'a' \(4, 3\)"),
        ({"weight": ROWS, "bias": ROWS[0]}, "cannot tell which arrays"),
        ({"keys": KEYS, "users.weight": ROWS, "head.weight": ROWS[:1]}, "cannot tell which arrays"),
        ({"vocabulary": KEYS[:, None], "users.weight": ROWS}, "cannot tell which arrays"),
        ({"user_ids": KEYS.astype(np.float64), "users.weight": ROWS, "bias": ROWS[0]}, "cannot tell which arrays"),
        ({"counts": np.array([9, 7, 4, 1]), "vectors": ROWS}, "cannot tell which arrays"),
        ({}, "no arrays"),
    ],
)
def test_invalid_contents_are_rejected_with_table_file_and_reason(tmp_path, arrays, message):
    with pytest.raises(CheckpointError, match=f"table 'users'.*rows.safetensors.*{message}"):
        save_and_import(tmp_path, arrays)


def test_path_that_is_not_a_safetensors_file_is_rejected(tmp_path):
    """Importing a missing file, a directory or a file in another format raises InvalidArgument with the cause."""
    for path, message in (
        (tmp_path / "none.safetensors", "does not exist"),
        (tmp_path, "is a directory without .parquet files"),
        (COMPAT, "is not a"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            imported(SPEC, path)


def corrupted(data):
    yield from (b"", b"keys,weights\n1,2\n", data + b"\0", data.replace(b"\n", b"\r\n") + b"\r\n")
    yield from (data[:size] for size in range(1, len(data), len(data) // 23))


@pytest.mark.parametrize("weights_only", [False, True])
def test_corrupt_export_or_checkpoint_is_not_imported(tmp_path, weights_only):
    """Truncation, extra bytes, converted line endings and a flipped bit each raise an error that names the file."""
    checkpoint, path = files.read(COMPAT), tmp_path / "saved.safetensors"
    files.write(path, checkpoint, weights_only=weights_only)
    data, spec, weights = path.read_bytes(), checkpoint.spec.tables[0], load_file(path)["tables/users/weights"]
    assert np.array_equal(next(imported(spec, path)())[1], weights)
    flipped = bytearray(data)
    flipped[data.index(weights.tobytes())] ^= 1
    for bad in (*corrupted(data), flipped):
        path.write_bytes(bad)
        with pytest.raises(CheckpointError, match=r"saved\.safetensors"):
            imported(spec, path)


@pytest.mark.parametrize("suffix", [".safetensors", ".npz"])
def test_checkpoint_with_a_corrupt_table_array_is_rejected(tmp_path, suffix):
    """Reading fails after a bit flip in any array of the table, and after truncation."""
    checkpoint, path = files.read(COMPAT), tmp_path / f"saved{suffix}"
    files.write(path, checkpoint)
    data = path.read_bytes()
    assert [table.digests for table in files.read(path).tables] == [table.digests for table in checkpoint.tables]
    for name, array in checkpoint.tables[0].named(checkpoint.tables[0].columns).items():
        flipped = bytearray(data)
        flipped[data.index(array.read(0, len(array)).tobytes()) + array.nbytes - 1] ^= 1
        path.write_bytes(flipped)
        with pytest.raises(CheckpointError, match=f"{name}.* has changed|Bad CRC"):
            files.read(path)
    for bad in (data[: len(data) // 2], data[:-1]):
        path.write_bytes(bad)
        with pytest.raises(CheckpointError):
            files.read(path)


def test_checkpoint_with_a_missing_table_array_is_rejected(tmp_path):
    """One optimizer array is removed from a stored format 6 checkpoint. Reading it raises and names the array."""
    with np.load(COMPAT) as stored:
        arrays = dict(stored)
    text = arrays.pop("/paramserver").tobytes().decode()
    assert json.loads(text)["version"] == 6
    del arrays["tables/users/optimizer/second_moment"]
    save_file(arrays, tmp_path / "edited.safetensors", {"paramserver": text})
    with pytest.raises(CheckpointError, match="'tables/users/optimizer/second_moment' is missing"):
        files.read(tmp_path / "edited.safetensors")
