"""Tests that checkpoint files round-trip exactly and that corrupt or invalid files are rejected."""

from __future__ import annotations

import json
import os
import zipfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, NonFinite, Reduction, TensorSpec
from paramserver.numerics.optimizers import OPTIMIZERS, OptimizerSpec, adam
from paramserver.numerics.types import Codec
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import Checkpoint, overflow_warning, packed, unpacked
from paramserver.worker.checkpoint.files import check_path, read, write
from paramserver.worker.checkpoint.save import needed_rates

SUFFIXES = [".safetensors", ".npz"]


def sample_checkpoint(optimizer: OptimizerSpec | None = None, **more: Any) -> Checkpoint:
    tensors = (TensorSpec("file", (40, 50)), TensorSpec("scalar", ()), TensorSpec("ключ é", (3,)))
    spec = ModelSpec("m", tensors, optimizer or adam(0.003), 3, block_bytes=4096, **more)
    layout, random = Layout(spec), np.random.default_rng(5)
    flats = [random.standard_normal(layout.elements, dtype=np.float32) for _ in range(1 + len(spec.optimizer.slots))]
    return Checkpoint(
        spec=spec,
        step=17,
        weights=flats[0],
        slots=tuple(flats[1:]),
        scalars=random.random((layout.blocks, len(spec.optimizer.scalars))),
        rates=((3, 0.5), (20, 0.25)),
        origin="cluster 00, model 1, generation 1",
    )


def same(left: Checkpoint, right: Checkpoint) -> bool:
    bits = [
        [side.weights.tobytes(), *(slot.tobytes() for slot in side.slots), side.scalars.tobytes()]
        for side in (left, right)
    ]
    metadata = [(side.spec, side.step, side.rates, side.origin) for side in (left, right)]
    return bits[0] == bits[1] and metadata[0] == metadata[1]


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize(
    "optimizer", [optimizer_class.examples()[-1] for optimizer_class in OPTIMIZERS.values()], ids=str
)
def test_checkpoint_round_trip_is_bit_identical(tmp_path: Path, suffix: str, optimizer: OptimizerSpec) -> None:
    """Weights, optimizer state and metadata survive in both file formats, and no temporary file remains."""
    kept = sample_checkpoint(optimizer, reduction=Reduction.SUM, non_finite=NonFinite.SKIP, log_codec=Codec.BF16)
    path = tmp_path / f"a{suffix}"
    assert write(path, kept) == path.stat().st_size
    assert same(read(path), kept)
    assert os.listdir(tmp_path) == [path.name]


def test_numpy_and_safetensors_can_read_checkpoint_weights(tmp_path: Path) -> None:
    """Both libraries return each tensor under its own name, with the saved shape and bytes."""
    from safetensors.numpy import load_file

    kept = sample_checkpoint()
    write(tmp_path / "a.safetensors", kept)
    write(tmp_path / "a.npz", kept)
    expected = Layout(kept.spec).unflatten(kept.weights)
    with np.load(tmp_path / "a.npz", allow_pickle=False) as archive:
        for arrays in (load_file(tmp_path / "a.safetensors"), archive):
            for name, values in expected.items():
                assert arrays[name].shape == values.shape
                assert arrays[name].tobytes() == values.tobytes()


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_truncated_or_corrupt_checkpoint_never_returns_wrong_data(tmp_path: Path, suffix: str) -> None:
    """Every truncation is rejected. Each of 150 bit flips is either rejected or leaves the training state unchanged."""
    kept, path = sample_checkpoint(), tmp_path / f"a{suffix}"
    write(path, kept)
    intact = path.read_bytes()
    random = np.random.default_rng(3)
    for length in (0, 1, 8, len(intact) // 2, len(intact) - 1):
        path.write_bytes(intact[:length])
        with pytest.raises(CheckpointError) as caught:
            read(path)
        assert path.name in caught.value.cause
    unnoticed = 0
    for place in random.integers(0, len(intact), 150):
        corrupt = bytearray(intact)
        corrupt[place] ^= 0x10
        path.write_bytes(corrupt)
        try:
            unnoticed += 1
            assert same(replace(read(path), origin=kept.origin), kept)
        except CheckpointError:
            unnoticed -= 1
    assert unnoticed < 30, "only flips in padding and ZIP timestamps may go unnoticed"


def changed(metadata: dict[str, Any], *where: Any) -> dict[str, Any]:
    """Set a nested value. `where` is the path of keys, followed by the value."""
    *path, value = where
    place: Any = metadata
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    return metadata


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (("kind", "something else"), "not a paramserver checkpoint"),
        (("version", 99), "version 99; this program reads 1 to"),
        (("unfinished", [[0, 1 << 40]]), "invalid blocks of an unfinished step"),
        (("unfinished", [[0, 1]]), "'unfinished/0' is missing"),
        (("step", -1), "invalid steps or digests"),
        (("step", 2.5), "invalid steps or digests"),
        (("learning_rates", [[3, -1.0]]), "learning rate"),
        (("learning_rates", [[5, 0.1], [3, 0.1]]), "invalid steps"),
        (("learning_rates", [["a", 0.1]]), "invalid steps"),
        (("model", "name", "../up"), "no path"),
        (("model", "ranks", 10_000), "ranks"),
        (("model", "ranks", "2"), "numbers expected"),
        (("model", "optimizer", {"kind": "magic"}), "cannot be read"),
        (("model", "optimizer", "beta1", 1.5), "beta1"),
        (("model", "tensors", [["file", [1 << 40, 1 << 40]]]), "tensors"),
        (("model", "tensors", [["file", [40, 51]]]), "is unexpected"),
        (("model", "block_bytes", 8192), "expected"),
        (("digests", {}), "digest differs"),
        (("model", None), "cannot be read"),
    ],
)
def test_invalid_checkpoint_metadata_is_rejected(change: tuple[Any, ...], message: str) -> None:
    arrays, text = packed(sample_checkpoint())
    with pytest.raises(CheckpointError, match=message):
        unpacked(arrays, json.dumps(changed(json.loads(text), *change)))


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda arrays: arrays.pop("scalar"), "'scalar' is missing"),
        (lambda arrays: arrays.update(more=np.zeros(3, np.float32)), "'more' is unexpected"),
        (lambda arrays: arrays.update(scalar=np.float64(1.0)), r"expected \(\) float32, received \(\) float64"),
        (lambda arrays: arrays.update(file=arrays["file"].T), "expected"),
    ],
)
def test_missing_extra_or_mismatched_arrays_are_rejected(
    corrupt: Callable[[dict[str, Any]], Any], message: str
) -> None:
    arrays, text = packed(sample_checkpoint())
    corrupt(arrays)
    with pytest.raises(CheckpointError, match=message):
        unpacked(arrays, text)


def test_nan_in_a_checkpoint_is_kept_and_named_unless_the_model_allows_it() -> None:
    kept = sample_checkpoint()
    assert not overflow_warning(kept)
    kept.slots[1][2001] = np.nan
    assert same(read := unpacked(*packed(kept)), kept)
    assert "not finite in tensor 'ключ é';" in overflow_warning(read)
    assert not overflow_warning(replace(read, spec=replace(kept.spec, non_finite=NonFinite.ALLOW)))


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_file_without_checkpoint_metadata_is_rejected(tmp_path: Path, suffix: str) -> None:
    """A plain .npz or safetensors file holds only an array. Reading it raises and reports that it is not a
    paramserver checkpoint.
    """
    from safetensors.numpy import save_file

    path = tmp_path / f"a{suffix}"
    if suffix == ".npz":
        np.savez(path, w=np.zeros(3))
    else:
        save_file({"w": np.zeros(3, np.float32)}, path)
    with pytest.raises(CheckpointError, match="not a paramserver checkpoint"):
        read(path)


def test_pickles_and_compressed_members_are_never_read(tmp_path: Path) -> None:
    """An .npz file with a pickled object or a compressed member raises CheckpointError."""
    path = tmp_path / "a.npz"
    write(path, sample_checkpoint())
    with zipfile.ZipFile(path, "a") as archive, archive.open("evil.npy", "w") as member:
        np.lib.format.write_array(member, np.array([{}], object), allow_pickle=True)
    with pytest.raises(CheckpointError, match=r"invalid \.npz"):
        read(path)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("/paramserver.npy", b"0" * 10_000)
    with pytest.raises(CheckpointError, match="compressed"):
        read(path)


def test_failed_write_keeps_the_previous_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk fills up during an overwrite. The old file is unchanged, and no temporary file remains."""
    path = tmp_path / "a.npz"
    write(path, sample_checkpoint())
    before = path.read_bytes()

    def full(_path: Path) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("paramserver.common.atomic_files.sync", full)
    with pytest.raises(CheckpointError, match="No space left"):
        write(path, replace(sample_checkpoint(), step=18))
    assert path.read_bytes() == before
    assert os.listdir(tmp_path) == ["a.npz"]


def test_check_path_rejects_unusable_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unknown extension, a missing path, a directory and a missing safetensors package each get a specific error."""
    (tmp_path / "folder.npz").mkdir()
    for name, reading, message in (
        ("a.pickle", False, "unknown file extension"),
        ("none/a.npz", False, "does not exist"),
        ("folder.npz", False, "is a directory"),
        ("a.npz", True, "does not exist"),
        ("folder.npz", True, "not a file"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            check_path(tmp_path / name, reading=reading)

    def missing(_name: str) -> None:
        raise ImportError

    monkeypatch.setattr(files, "import_module", missing)
    with pytest.raises(InvalidArgument, match="safetensors is not installed; pip install"):
        check_path(tmp_path / "a.safetensors", reading=False)


def test_only_current_and_future_learning_rates_are_kept() -> None:
    asked = ((10, 0.1), (30, 0.3), (20, 0.2), (30, 0.4), (5, 0.5))
    assert needed_rates(asked, 20) == ((20, 0.2), (30, 0.4))
    assert needed_rates(asked, 4) == ((5, 0.5), (10, 0.1), (20, 0.2), (30, 0.4))
    assert needed_rates((), 4) == ()


def test_checkpoint_path_expands_a_leading_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert check_path("~/a.npz", reading=False) == tmp_path / "a.npz"
