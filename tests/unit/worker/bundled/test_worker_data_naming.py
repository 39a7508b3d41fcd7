"""Tests that MNIST-style data sets are found under their common file names and directory layouts."""

from __future__ import annotations

import gzip
import io
import struct
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import idx, sources
from tests.unit.worker.idx_files import packed

PIXELS = np.random.default_rng(2).integers(0, 256, (12, 9, 8), np.uint8)
LABELS = np.arange(12, dtype=np.uint8) % 10
TRAINING = {"train-images-idx3-ubyte": packed(PIXELS), "train-labels-idx1-ubyte": packed(LABELS)}
HELD_OUT = {"t10k-images-idx3-ubyte": packed(PIXELS[:4]), "t10k-labels-idx1-ubyte": packed(LABELS[:4])}
FOUR = TRAINING | HELD_OUT


def put(directory: Path, name: Callable[[str], str], content: Callable[[bytes], bytes] = bytes) -> Path:
    """Write the four IDX files, transforming each name and content with the given functions."""
    for plain, data in FOUR.items():
        path = directory / name(plain)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content(data))
    return directory


LAYOUTS: dict[str, tuple[Callable[[str], str], Callable[[bytes], bytes]]] = {
    "as published": (lambda name: f"{name}.gz", gzip.compress),
    "unpacked by a browser that left .gz": (lambda name: f"{name}.gz", bytes),
    "still packed, .gz taken away": (str, gzip.compress),
    "capitals": (lambda name: f"{name.upper()}.GZ", gzip.compress),
    "a dot for a dash": (lambda name: name.replace("-idx", ".idx"), bytes),
    "test for t10k": (lambda name: name.replace("t10k", "test"), bytes),
    "torchvision, its root": (lambda name: f"MNIST/raw/{name}", bytes),
    "torchvision, Fashion-MNIST": (lambda name: f"FashionMNIST/raw/{name}", bytes),
    "a folder for each file": (lambda name: f"{name}/{name}", bytes),
    "downloaded twice": (lambda name: f"{name} (1).gz", gzip.compress),
    "a data set's name before it": (lambda name: f"kmnist-{name}.gz", gzip.compress),
}


@pytest.mark.parametrize(("name", "content"), LAYOUTS.values(), ids=LAYOUTS.keys())
def test_common_file_layouts_load_the_same_images(
    tmp_path: Path, name: Callable[[str], str], content: Callable[[bytes], bytes]
) -> None:
    data = idx.load(put(tmp_path, name, content), classes=10)
    assert np.array_equal(data.training.pixels, PIXELS)
    assert data.held_out.labels.tolist() == [0, 1, 2, 3]


def test_macos_appledouble_files_are_ignored(tmp_path: Path) -> None:
    put(tmp_path, lambda name: f"MNIST/raw/{name}")
    put(tmp_path, lambda name: f"MNIST/raw/._{name}", lambda _: b"\x00\x05\x16\x07")
    assert np.array_equal(idx.load(tmp_path, classes=10).training.pixels, PIXELS)


def test_emnist_images_are_transposed_with_a_note(tmp_path: Path) -> None:
    put(tmp_path, lambda name: f"gzip/emnist-digits-{name.replace('t10k', 'test')}.gz", gzip.compress)
    data = idx.load(tmp_path, classes=10)
    assert np.array_equal(data.training.pixels, PIXELS.transpose(0, 2, 1))
    assert data.image == (8, 9)
    assert "turned upright" in data.name


def test_error_for_several_data_sets_lists_loadable_choices(tmp_path: Path) -> None:
    """A directory holds two EMNIST splits. The error's hint lists two paths, and each of them loads."""
    for split in ("digits", "letters"):
        put(tmp_path, lambda name, split=split: f"emnist-{split}-{name}")  # type: ignore[misc]
    with pytest.raises(InvalidArgument, match="found 2 data sets, expected one") as caught:
        idx.load(tmp_path, classes=10)
    choices = caught.value.hint.removeprefix("choose one: ").split(", ")
    assert choices == [str(tmp_path / "emnist-digits"), str(tmp_path / "emnist-letters")]
    for choice in choices:
        assert len(sources.load(choice, classes=10, bad_rows="refuse").training) == 12


def test_qmnist_labels_are_the_first_of_eight_numbers(tmp_path: Path) -> None:
    """QMNIST stores eight integers per image. The loader uses the first as the label."""
    put(tmp_path, lambda name: f"qmnist-{name}")
    rows = np.zeros((12, 8), ">i4")
    rows[:, 0], rows[:, 1] = LABELS, 70_000
    for part, count in (("train", 12), ("t10k", 4)):
        (tmp_path / f"qmnist-{part}-labels-idx1-ubyte").unlink()
        content = struct.pack(">4B2I", 0, 0, 12, 2, count, 8) + rows[:count].tobytes()
        (tmp_path / f"qmnist-{part.replace('t10k', 'test')}-labels-idx2-int.gz").write_bytes(gzip.compress(content))
    data = idx.load(tmp_path, classes=10)
    assert data.training.labels.tolist() == LABELS.tolist()
    assert data.held_out.labels.tolist() == [0, 1, 2, 3]


def test_errors_name_the_found_and_missing_files(tmp_path: Path) -> None:
    """A missing label file, a path to a single file and an unextracted archive each get a specific error."""
    put(tmp_path, str)
    (tmp_path / "t10k-labels-idx1-ubyte").unlink()
    with pytest.raises(InvalidArgument, match=r"no t10k-labels-idx1-ubyte or .*found: .*t10k-images-idx3-ubyte"):
        idx.load(tmp_path, classes=10)
    with pytest.raises(InvalidArgument, match=r"not a data set in a supported format; pass its directory"):
        idx.load(tmp_path / "train-images-idx3-ubyte", classes=10)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "gzip.zip").write_bytes(b"PK")
    with pytest.raises(InvalidArgument, match=r"found: gzip\.zip; unpack .*gzip\.zip first"):
        idx.load(tmp_path / "other", classes=10)


def test_keras_mnist_npz_is_loaded(tmp_path: Path) -> None:
    """The file loads by its own path or by its directory. Labels beyond the class count are rejected."""
    path = tmp_path / "mnist.npz"
    arrays = {"x_train": PIXELS, "y_train": LABELS, "x_test": PIXELS[:4], "y_test": LABELS[:4]}
    np.savez_compressed(path, **arrays)  # type: ignore[arg-type]
    data = sources.load(str(path), classes=10, bad_rows="refuse")
    assert np.array_equal(data.training.pixels, PIXELS)
    with pytest.raises(InvalidArgument, match=r"mnist\.npz, y_train: 3 rows with a label outside 0 to 6: 7, 8, 9"):
        sources.load(str(path), classes=7, bad_rows="refuse")
    assert sources.load(str(tmp_path), classes=10, bad_rows="refuse").digest() == data.digest()


def test_kmnist_layout_with_one_npz_per_array_is_loaded(tmp_path: Path) -> None:
    """The four files load by directory or name prefix. A missing file or a second data set is an error."""

    def put_arrays(name: str) -> None:
        for end, array in {"train-imgs": PIXELS, "train-labels": LABELS, "test-imgs": PIXELS[:4]}.items():
            np.savez_compressed(tmp_path / f"{name}-{end}.npz", array)

    put_arrays("k49")
    with pytest.raises(InvalidArgument, match=r"k49-test-labels\.npz: No such file"):
        sources.load(str(tmp_path), classes=10, bad_rows="refuse")
    np.savez_compressed(tmp_path / "k49-test-labels.npz", LABELS[:4])
    for path in (tmp_path, tmp_path / "k49"):
        data = sources.load(str(path), classes=10, bad_rows="refuse")
        assert np.array_equal(data.training.pixels, PIXELS)
        assert data.held_out.labels.tolist() == [0, 1, 2, 3]
    put_arrays("kmnist")
    with pytest.raises(InvalidArgument, match=r"choose one: .*/k49, .*/kmnist"):
        sources.load(str(tmp_path), classes=10, bad_rows="refuse")


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x_train": PIXELS}, "no training images with labels; found: x_train"),
        ({"x_train": PIXELS.reshape(12, 72), "y_train": LABELS}, r"x_train is uint8 \[12, 72\]; expected numbers"),
        ({"x_train": PIXELS, "y_train": LABELS[:5]}, "x_train has 12 rows, y_train 5"),
        ({"x_train": np.array([{}]), "y_train": LABELS}, "x_train holds pickled Python objects"),
    ],
)
def test_npz_with_unusable_arrays_is_rejected(tmp_path: Path, arrays: dict[str, np.ndarray], message: str) -> None:
    path = tmp_path / "a.npz"
    np.savez(path, **arrays)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match=message):
        sources.load(str(path), classes=10, bad_rows="refuse")


def test_oversized_or_truncated_npz_is_rejected(tmp_path: Path) -> None:
    """An array whose header declares 2 TB is rejected before it is read. A two-byte archive is reported as invalid."""
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": "|u1", "fortran_order": False, "shape": (2_000_000, 1000, 1000)}
    )
    with zipfile.ZipFile(tmp_path / "a.npz", "w") as archive:
        archive.writestr("x_train.npy", header.getvalue())
        archive.writestr("y_train.npy", header.getvalue())
    with pytest.raises(InvalidArgument, match="x_train has 2000000000000 bytes"):
        sources.load(str(tmp_path / "a.npz"), classes=10, bad_rows="refuse")
    (tmp_path / "b.npz").write_bytes(b"PK")
    with pytest.raises(InvalidArgument, match=r"not a valid \.npz file"):
        sources.load(str(tmp_path / "b.npz"), classes=10, bad_rows="refuse")
