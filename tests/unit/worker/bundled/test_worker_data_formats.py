"""Tests loading images from CSV files, .npz files and image directories."""

from __future__ import annotations

import gzip
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import sources
from paramserver.worker.bundled.data.checks import OnBadRows
from paramserver.worker.bundled.data.dataset import Dataset, Images, dataset
from paramserver.worker.bundled.training.card import Card
from paramserver.worker.bundled.training.classifier import Classifier
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.mlp import Mlp

PIXELS = np.random.default_rng(3).integers(0, 256, (20, 8, 8), np.uint8)
LABELS = np.arange(20) % 10
Table = list[list[str]]
TABLE: Table = [["label", *(f"pixel{index}" for index in range(64))]] + [
    [str(label), *map(str, image.ravel())] for label, image in zip(LABELS, PIXELS, strict=True)
]


def load(path: Path, bad_rows: OnBadRows = "refuse") -> Dataset:
    return sources.load(str(path), classes=10, bad_rows=bad_rows)


def assert_original(data: Dataset) -> None:
    for part in (data.training, data.held_out):
        assert np.array_equal(part.pixels, PIXELS)
        assert part.labels.tolist() == LABELS.tolist()


def text(table: Table = TABLE, separator: str = ",") -> str:
    return "".join(separator.join(row) + "\n" for row in table)


def fractions(point: str) -> Table:
    return TABLE[:1] + [
        [row[0], *(f"{int(cell) / 255:.5f}".replace(".", point) for cell in row[1:])] for row in TABLE[1:]
    ]


CSV: dict[str, str | bytes] = {
    "Kaggle": text(),
    "semicolons and decimal commas": text(fractions(","), ";"),
    "fractions": text(fractions(".")),
    "tabs": text(separator="\t"),
    "spaces": text(separator=" "),
    "byte-order mark and CRLF": "\ufeff" + text().replace("\n", "\r\n"),
    "empty rows": text().replace("\n", "\n\n" + "," * 64 + "\n"),
    "title": "Digits; exported on 1 May, 2024" + "," * 63 + "\n\n" + text(),
    "quoted": text([[f'"{cell}"' for cell in row] for row in TABLE]),
    "quoted line breaks": text([[*row, '"a\n1,2"' if index else "note"] for index, row in enumerate(TABLE)]),
    "reversed columns": text([row[::-1] for row in TABLE]),
    "pandas index": text([[str(index - 1) if index else "", *row] for index, row in enumerate(TABLE)]),
    "pandas column numbers": text([["label", *map(str, range(64))], *TABLE[1:]]),
    "repeated header": text([*TABLE[:5], TABLE[0], *TABLE[5:]]),
    "no header": text(TABLE[1:]),
    "no header, label last": text([[*row[1:], row[0]] for row in TABLE[1:]]),
    "class names": text(TABLE[:1] + [["abcdefghij"[int(row[0])], *row[1:]] for row in TABLE[1:]]),
    "gzip": gzip.compress(text().encode()),
}


@pytest.mark.parametrize("content", CSV.values(), ids=CSV.keys())
def test_csv_dialects_load_the_original_images(tmp_path: Path, content: str | bytes) -> None:
    for name in ("mnist_train.csv", "mnist_test.csv"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
    assert_original(load(tmp_path))
    assert_original(load(tmp_path / "mnist_train.csv"))


def test_unlabeled_test_file_falls_back_to_splitting_the_training_data(tmp_path: Path) -> None:
    """Kaggle's test.csv has no labels, so 4 of the 20 training images are held out instead."""
    (tmp_path / "train.csv").write_text(text())
    (tmp_path / "test.csv").write_text(text([["7" if index else "id", *row[1:]] for index, row in enumerate(TABLE)]))
    (tmp_path / "sample_submission.csv").write_text("ImageId,Label\n1,0\n")
    data = load(tmp_path)
    assert "test.csv has no label column" in data.name
    assert (len(data.training), len(data.held_out)) == (16, 4)
    loaded = {
        (image.tobytes(), label)
        for part in (data.training, data.held_out)
        for image, label in zip(part.pixels, part.labels, strict=True)
    }
    assert loaded == {(image.tobytes(), label) for image, label in zip(PIXELS, LABELS, strict=True)}


def test_bad_csv_rows_are_reported_by_line(tmp_path: Path) -> None:
    """Five rows are invalid. The error lists each line with its cause, and the `skip` policy loads the other rows."""
    table = [list(row) for row in TABLE]
    table[1].pop()
    table[2][5], table[3][5], table[4][0], table[5][0] = "", "300", "10", "n/a"
    (tmp_path / "train.csv").write_text(text(table))
    (tmp_path / "test.csv").write_text(text())
    with pytest.raises(InvalidArgument) as caught:
        load(tmp_path)
    for message in ("65 columns: line 2;", "not a number: line 3;", "0 to 255: line 4", "0 to 9: line 5, line 6;"):
        assert message in caught.value.cause
    assert np.array_equal(load(tmp_path, "skip").training.pixels, PIXELS[5:])


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ([], "found no row of pixels"),
        ([row[1:] for row in TABLE], "no label column"),
        ([row[:-1] for row in TABLE], "63 pixel columns are not a square image"),
        ([[*row[:-1], row[0]] for row in TABLE[1:]], "cannot tell whether the first or the last column"),
        (fractions("."), "pixel ranges differ: 0 to 1 in train.csv and 0 to 255 in test.csv"),
    ],
)
def test_ambiguous_csv_is_rejected(tmp_path: Path, table: Table, message: str) -> None:
    (tmp_path / "train.csv").write_text(text(table))
    (tmp_path / "test.csv").write_text(text())
    with pytest.raises(InvalidArgument, match=message):
        load(tmp_path)


ARRAYS: dict[str, tuple[Any, Any]] = {
    "flat int64": (PIXELS.reshape(20, 64).astype(np.int64), LABELS[:, None]),
    "float32 to 1, channel last": (PIXELS[..., None] / np.float32(255), np.eye(10)[LABELS]),
    "float64 to 255, channel first": (PIXELS[:, None].astype(np.float64), LABELS.astype(np.float32)),
    "float16": ((PIXELS / 255).astype(np.float16), LABELS.astype("U")),
    "standardized": ((PIXELS / 255 - 0.13) / 0.31, LABELS.astype("S")),
    "uint16": (PIXELS.astype(">u2") * 257, LABELS),
    "RGB": (np.stack([PIXELS] * 3, axis=3), LABELS),
    "RGB first": (np.stack([PIXELS] * 3, axis=1), LABELS),
    "Fortran order": (np.asfortranarray(PIXELS), LABELS),
}


@pytest.mark.parametrize(("images", "labels"), ARRAYS.values(), ids=ARRAYS.keys())
def test_npz_shapes_and_dtypes_load_the_original_images(tmp_path: Path, images: Any, labels: Any) -> None:
    np.savez(tmp_path / "a.npz", x_train=images, y_train=labels, x_test=images, y_test=labels)
    assert_original(load(tmp_path / "a.npz"))


@pytest.mark.parametrize(
    "names",
    [
        "X_train Y_train X_val Y_val",
        "train_images train_labels test_images test_labels",
        "trainX trainY testX testY",
        "xtrain ytrain xtest ytest",
        "arr_0 arr_2 arr_1 arr_3",
    ],
)
def test_common_npz_array_names_are_recognized(tmp_path: Path, names: str) -> None:
    np.savez(tmp_path / "a.npz", **dict(zip(names.split(), (PIXELS, LABELS) * 2, strict=True)))
    assert_original(load(tmp_path / "a.npz"))


def test_npz_splits_may_be_in_separate_files(tmp_path: Path) -> None:
    """With only train.npz, a fifth of the images is held out. Once test.npz exists, it provides the held-out images."""
    np.savez(tmp_path / "train.npz", images=PIXELS, labels=LABELS)
    assert len(load(tmp_path).held_out) == 4
    np.savez(tmp_path / "test.npz", PIXELS, LABELS)
    assert_original(load(tmp_path))


def test_serving_expects_the_pixel_range_of_the_files(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x_train=PIXELS / 255, y_train=LABELS, x_test=PIXELS / 255, y_test=LABELS)
    card = Card.of(load(tmp_path), "mlp", ())
    served = Classifier(card, Mlp((64, 10)).initial(1)).normalized(PIXELS / 255, card.pixel_range)
    np.testing.assert_allclose(served, load(tmp_path).held_out_images(), atol=1e-5)


def put_images(directory: Path, names: str | list[str], image: Callable[[Any], Image.Image] = Image.fromarray) -> None:
    for index, pixels in enumerate(PIXELS):
        path = directory / names[index * len(names) // len(PIXELS)] / f"{index:02}.PNG"
        path.parent.mkdir(parents=True, exist_ok=True)
        image(pixels).save(path)
        (path.parent / f"._{path.name}").write_bytes(b"macOS")


@pytest.mark.parametrize(
    "image",
    [
        Image.fromarray,
        lambda pixels: Image.fromarray(pixels).convert("RGB"),
        lambda pixels: Image.fromarray(pixels.astype(np.uint16) * 257),
        lambda pixels: Image.fromarray(np.stack([0 * pixels, 255 - pixels], axis=2)),
    ],
    ids=["gray", "RGB", "16 bits", "black ink on a transparent background"],
)
def test_image_directories_load_with_one_class_per_subdirectory(
    tmp_path: Path, image: Callable[[Any], Image.Image]
) -> None:
    """PNG files in `cat` and `dog` directories load as the original grayscale pixels, and the network gets two
    outputs.
    """
    for split in ("training", "testing"):
        put_images(tmp_path / "pets" / split, ["cat", "dog"], image)
    for path in (tmp_path, tmp_path / "pets" / "training"):
        data = load(path)
        assert np.array_equal(data.training.pixels, PIXELS)
        assert data.held_out.labels.tolist() == [0] * 10 + [1] * 10
        assert "0=cat, 1=dog" in data.name
    assert TrainConfig(servers="127.0.0.1:1", data=str(tmp_path)).build().shapes()["layer2.bias"] == (2,)


def test_numbered_directories_keep_their_numbers(tmp_path: Path) -> None:
    for split in ("train", "val"):
        put_images(tmp_path / split, ["10", "2"])
    data = load(tmp_path)
    assert (data.classes, data.training.labels.tolist()) == (11, [10] * 10 + [2] * 10)


def test_mixed_image_sizes_are_resized_and_a_corrupt_file_is_reported(tmp_path: Path) -> None:
    """An empty JPEG file is named in the error. When it is skipped, the other images load at 64 x 64."""
    put_images(tmp_path, "ab", lambda pixels: Image.fromarray(pixels).resize((9 + int(pixels[0, 0]), 30)))
    (tmp_path / "b" / "broken.jpg").write_bytes(b"")
    with pytest.raises(InvalidArgument, match=r"1 row that Pillow cannot read.*: b/broken\.jpg"):
        load(tmp_path)
    data = load(tmp_path, "skip")
    assert (data.image, len(data.training), len(data.held_out)) == ((64, 64), 16, 4)


def test_train_and_test_are_not_classes(tmp_path: Path) -> None:
    put_images(tmp_path, ["train", "test"])
    with pytest.raises(InvalidArgument, match="one subdirectory of images per class"):
        load(tmp_path)


def test_missing_pillow_raises_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_images(tmp_path, "ab")
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises(InvalidArgument, match=r"needs Pillow; pip install 'paramserver\[images\]'"):
        load(tmp_path)


def test_normalization_needs_less_memory_than_the_images() -> None:
    """A dataset is built from four 1024 x 1024 images. Peak allocation stays below the size of the pixels, and the
    mean is exact.
    """
    images = Images(np.resize(PIXELS, (4, 1024, 1024)), LABELS[:4])
    tracemalloc.start()
    try:
        data = dataset("large", images, images, classes=10, pixel_max=255)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < images.pixels.nbytes
    assert data.mean == np.float32(int(images.pixels.sum(dtype=np.int64)) / images.pixels.size / 255)


def with_labels(path: Path, labels: list[str]) -> Path:
    rows = [[label, *row[1:]] for label, row in zip(labels, TABLE[1:], strict=True)]
    (file := path / "pets.csv").write_text(text([TABLE[0], *rows]), encoding="utf-8")
    return file


@pytest.mark.parametrize(
    ("label", "why"), [("Cat", "another spelling of 'cat'"), ("\uff43at", "spelling of 'cat'"), ("NA", "missing value")]
)
def test_a_misspelled_or_missing_label_is_a_bad_row(tmp_path: Path, label: str, why: str) -> None:
    file = with_labels(tmp_path, [label, "dog", *["cat", "dog"] * 9])
    with pytest.raises(InvalidArgument, match=f"{why}.*line 2"):
        load(file)
    assert load(file, "skip").class_names == ("cat", "dog")


def test_unicode_forms_are_one_class_and_single_letters_keep_their_case(tmp_path: Path) -> None:
    data = load(with_labels(tmp_path, ["A", "a", "b\xe4r", "b\xe4r", "ba\u0308r"] * 4))
    assert data.class_names == ("A", "a", "b\xe4r")
    assert np.bincount([*data.training.labels, *data.held_out.labels]).tolist() == [4, 4, 12]


@pytest.mark.parametrize("last", ["petal_width", "od280/od315"])
def test_a_table_of_features_is_rejected_because_it_has_no_images(tmp_path: Path, last: str) -> None:
    (file := tmp_path / "iris.csv").write_text(f"length,width,height,{last},class\n" + "5.1,3.5,1.4,0.2,1\n" * 9)
    with pytest.raises(InvalidArgument, match="classify only images"):
        load(file)
