"""Tests quantization, pruning, error reports and integrity checks of exported weights."""

import contextlib
import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy

import paramserver
from paramserver.errors import CheckpointError, InvalidArgument, NonFinite
from paramserver.worker.publish import checkpoints
from paramserver.worker.publish.compression import Compression
from paramserver.worker.publish.contents import NamedTensors, packed
from paramserver.worker.publish.export import check_target, export
from paramserver.worker.publish.exported_tables import readers_of

FIXTURE = Path(__file__).parents[2] / "compat" / "export-1.safetensors"
SMALL = {
    "w": (np.arange(32, dtype=np.float32).reshape(2, 16) - 15.75) / 8,
    "b": np.array([0.1, -0.2], np.float32),
    "count": np.array(7),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "model.safetensors"


def exported(arrays, path, *options):
    """Export the arrays with `Compression(*options)` and return each tensor's report by name."""
    weights = paramserver.Weights(NamedTensors(packed(arrays, None, paramserver.NonFinite.ALLOW).raw), 12, 3, "")
    return {report.name: report for report in export(weights, path, Compression(*options))}


def normal(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


@pytest.mark.parametrize("prune", [0, 0.05, 0.5, 0.99])
@pytest.mark.parametrize("dtype", [None, "bf16", "fp16", "int8"])
def test_reported_error_matches_the_loaded_weights(path, dtype, prune):
    """For each dtype and pruning fraction, the report gives the true largest error. Integer tensors and biases are
    not pruned.
    """
    arrays = {
        "conv": normal(3, 3, 5, 7),
        "bias": normal(7),
        "bf16": normal(9, 11).astype(ml_dtypes.bfloat16),
        "fp16": normal(11, 9).astype(np.float16),
        "fp64": normal(6, 13).astype(np.float64),
        "zeros": np.zeros((4, 4), np.float32),
        "subnormal": normal(4, 9) * np.float32(1e-43),
        "scalar": np.array(0.3, np.float32),
        "empty": np.zeros((0, 3), np.float32),
        "ids": np.arange(6).reshape(2, 3),
    }
    reports, loaded = exported(arrays, path, dtype, prune), paramserver.load_weights(path)
    assert (loaded.version, loaded.epoch, set(loaded)) == (12, 3, set(arrays))
    for name, array in arrays.items():
        assert loaded[name].shape == array.shape
        error = np.abs(loaded[name].astype(np.float64) - array.astype(np.float64)).max(initial=0)
        assert reports[name].largest_error == pytest.approx(error, rel=1e-3, abs=0)
        if not prune:
            relative = {None: 0, "bf16": 2**-8, "fp16": 2**-11, "int8": 0.501 / 127}[dtype]
            assert error <= relative * np.abs(array.astype(np.float64)).max(initial=0) + 1e-42
    assert np.array_equal(loaded["ids"], arrays["ids"])
    assert np.count_nonzero(loaded["bias"]) == 7
    assert np.count_nonzero(loaded["conv"] == 0) >= reports["conv"].pruned
    assert sum(report.pruned for report in reports.values()) == round(prune * (315 + 99 + 99 + 78 + 16 + 36))


@pytest.mark.parametrize("tied", [None, [("wte", "head")]], ids=["published", "trained"])
@pytest.mark.parametrize("options", [("int8", 0), ("bf16", 0), (None, 0.5)])
@pytest.mark.parametrize("kept", ["wte", "head"])
def test_keeping_one_tied_tensor_keeps_both(path, tied, options, kept):
    """Excluding either tied name from compression preserves both tensors exactly, and the report lists the tie."""
    arrays = {"wte": normal(8, 4), "head": normal(8, 4), "other": normal(4, 4)}
    reports, loaded = exported(arrays, path, *options, [kept], (), tied), paramserver.load_weights(path)
    assert [np.array_equal(loaded[name], arrays[name]) for name in arrays] == [True, True, False]
    assert [(reports[name].largest_error, reports[name].tied_to) for name in ("wte", "head")] == [
        (0, ("head",)),
        (0, ("wte",)),
    ]


def test_pruning_counts_a_tied_tensor_once_and_keeps_it_tied(path):
    shared = np.array([[1, 2], [2, 2]], np.float32)
    exported({"a": shared, "b": shared, "c": np.arange(3, 7, dtype=np.float32).reshape(2, 2)}, path, None, 0.25)
    loaded = paramserver.load_weights(path)
    assert loaded["a"].tolist() == loaded["b"].tolist() == [[0, 0], [2, 2]]


def test_tensors_that_are_equal_by_chance_are_not_tied(path):
    """Equal tensors are compressed separately if they are constant, or if the model declares no ties."""
    ones, copy = np.full((2, 2), 0.1, np.float32), normal(2, 2)
    assert exported({"a": ones, "b": ones}, path, "bf16", 0, ["a"])["b"].dtype == "BF16"
    assert exported({"a": copy, "b": copy}, path, "bf16", 0, ["a"], (), [])["b"].dtype == "BF16"


def test_pruning_removes_exactly_the_smallest_elements_even_with_ties(path):
    exported({"v": np.array([[3.0, -1, 1, 1]]), "w": np.array([[-4, 1, 0.5, 2]])}, path, None, 0.5)
    assert [array.tolist() for array in paramserver.load_weights(path).values()] == [[[3, 0, 0, 0]], [[-4, 1, 0, 2]]]


@pytest.mark.parametrize(("fraction", "size", "count"), [(0.37, 810, 300), (0.29, 100, 29), (0.5, 5, 2), (0.5, 7, 4)])
def test_the_number_of_pruned_elements_is_rounded_as_in_pytorch(path, fraction, size, count):
    assert exported({"w": normal(1, size)}, path, None, fraction)["w"].pruned == count


@pytest.mark.parametrize(("dtype", "share"), [(None, 0.54), ("bf16", 0.29), ("int8", 0.17)])
def test_a_pruned_file_is_smaller(path, dtype, share):
    exported({"w": normal(256, 256)}, path, dtype, 0.5)
    assert path.stat().st_size < share * 256 * 256 * 4


@pytest.mark.parametrize("transposed", [False, True])
def test_each_channel_gets_its_own_scale_in_either_layout(path, transposed):
    """Channel magnitudes span four orders of magnitude. Along either axis, each channel's int8 error is relative to
    its own maximum.
    """
    matrix = normal(8, 64) * np.logspace(-4, 0, 8, dtype=np.float32)[:, None]
    exported({"w": matrix.T if transposed else matrix}, path, "int8")
    stored = safetensors.numpy.load_file(path)
    restored = stored["w:values"] * stored["w:scale"]
    assert np.array_equal(restored, paramserver.load_weights(path)["w"])
    errors = np.abs((restored.T if transposed else restored) - matrix).max(axis=1)
    assert (errors <= np.abs(matrix).max(axis=1) / 253).all()


def test_a_rounded_export_is_a_plain_safetensors_file(path):
    exported(SMALL, path, "fp16")
    stored = safetensors.numpy.load_file(path)
    assert set(stored) == set(SMALL)
    assert stored["b"].tobytes() == SMALL["b"].astype(np.float16).tobytes()


def test_kept_tensors_are_unchanged_and_may_be_infinite(path):
    arrays = {"attention.mask": np.triu(np.full((4, 4), -np.inf, np.float32)), "w": normal(4, 4)}
    exported(arrays, path, "int8", 0.5, ["*.mask"])
    assert np.array_equal(paramserver.load_weights(path)["attention.mask"], arrays["attention.mask"])


@pytest.mark.parametrize(
    ("arrays", "options", "error", "cause"),
    [
        ({"w": np.array([[1, np.nan]], np.float32)}, (), NonFinite, "'w' element 1 is NaN"),
        ({"w": np.array([[1, np.inf]], np.float32)}, ("int8",), NonFinite, "'w' element 1 is infinite"),
        ({"w": np.array([1e5], np.float32)}, ("fp16",), NonFinite, "'w' element 0 is too large for fp16"),
        ({"w": np.array([[1e300, 1]])}, ("int8",), NonFinite, "too large"),
        ({"w": normal(2, 2), "w:scale": normal(2)}, ("int8",), InvalidArgument, "is named 'w:scale'"),
        ({"w": normal(2, 2), "w:mask": normal(2)}, ("int8",), InvalidArgument, "is named 'w:mask'"),
        (SMALL, ("int8", 0, ["v*"]), InvalidArgument, "matches no tensor"),
    ],
)
def test_rejected_weights_leave_the_old_file(path, arrays, options, error, cause):
    path.write_bytes(b"old")
    with pytest.raises(error, match=cause):
        exported(arrays, path, *options)
    assert [(file, file.read_bytes()) for file in path.parent.iterdir()] == [(path, b"old")]


def test_no_flipped_bit_or_truncation_changes_the_weights_unnoticed(path):
    """The file is truncated and bit-flipped at every byte. Loading either raises or returns the original weights."""
    intact, expected = FIXTURE.read_bytes(), paramserver.load_weights(FIXTURE)
    for at in range(len(intact)):
        path.write_bytes(intact[:at])
        with pytest.raises(CheckpointError, match=r"model\.safetensors"):
            paramserver.load_weights(path)
        path.write_bytes(intact[:at] + bytes([intact[at] ^ 1 << at % 8]) + intact[at + 1 :])
        with contextlib.suppress(CheckpointError):
            loaded = paramserver.load_weights(path)
            assert (loaded.version, loaded.safetensors) == (expected.version, expected.safetensors)


def test_unsupported_files_are_rejected_with_the_cause(path):
    """A missing file, a PyTorch file, plain safetensors, a newer format and a wrong extension each get a specific
    error.
    """
    with pytest.raises(InvalidArgument, match="does not exist"):
        paramserver.load_weights(path)
    safetensors.numpy.save_file(SMALL, path)
    with pytest.raises(CheckpointError, match=r"torch\.load"):
        paramserver.load_weights(path.with_suffix(".pt"))
    with pytest.raises(CheckpointError, match="not an export"):
        paramserver.load_weights(path)
    path.write_bytes(FIXTURE.read_bytes().replace(b'format\\":1', b'format\\":3'))
    with pytest.raises(CheckpointError, match="format 3 is unknown"):
        paramserver.load_weights(path)
    with pytest.raises(InvalidArgument, match=r"does not end in \.safetensors"):
        check_target(path.with_suffix(".npz"))


def test_format_1_opens_and_is_published_decompressed():
    for loaded in (paramserver.load_weights(FIXTURE), checkpoints.read(FIXTURE)):
        assert set(loaded) == set(SMALL)
        np.testing.assert_allclose(loaded["w"], np.where(np.abs(SMALL["w"]) > 1, SMALL["w"], 0), atol=0.008)
        assert (loaded["b"].tolist(), loaded["count"]) == (SMALL["b"].tolist(), 7)


@pytest.mark.parametrize("dim", [1, 2, 4, 32])
def test_one_large_row_does_not_zero_the_other_rows_of_a_table(path, dim):
    keys, rows = np.arange(5000), normal(5000, dim)
    rows[0] = 1e3
    spec = paramserver.table(dim, paramserver.sgd(1), max_rows=5000).named("t")
    stored = {"tables/t/keys": keys, "tables/t/weights": rows}
    arrays = NamedTensors(packed(stored, None, paramserver.NonFinite.ALLOW).raw)
    weights = paramserver.Weights(NamedTensors(packed(SMALL, None, paramserver.NonFinite.ALLOW).raw), 12, 3, "")
    weights.tables, _ = readers_of([json.loads(spec.to_json())], arrays)
    report = export(weights, path, Compression("int8"))[-2]
    errors = np.abs(paramserver.load_weights(path).tables["t"].lookup(keys) - rows)
    assert (errors <= np.abs(rows).max(axis=1, keepdims=True) / 250).all()
    assert (report.name, report.stored_bytes <= report.original_bytes) == ("tables/t/weights", True)
