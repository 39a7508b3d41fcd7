"""Tests loading IDX files, and rejecting invalid ones before memory is allocated for them."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import idx, sources
from tests.unit.worker.idx_files import packed, write

TRAIN_IMAGES, TRAIN_LABELS = idx.FILES["training"]
HELD_OUT_IMAGES, HELD_OUT_LABELS = idx.FILES["held out"]
PIXELS = np.random.default_rng(1).integers(0, 256, (12, 9, 8), np.uint8)
LABELS = np.arange(12, dtype=np.uint8) % 10


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    write(tmp_path, PIXELS, LABELS, held_out=4)
    return tmp_path


def test_plain_idx_files_load_pixels_labels_and_statistics(data_dir: Path) -> None:
    """Uncompressed IDX files load with their pixels, labels, mean and standard deviation. The generic loader returns
    the same data.
    """
    data = idx.load(data_dir, classes=10)
    assert np.array_equal(data.training.pixels, PIXELS)
    assert data.training.labels.tolist() == LABELS.tolist()
    assert (len(data.held_out), data.image, data.bad_rows) == (4, (9, 8), ())
    assert data.mean == pytest.approx((PIXELS / 255).mean())
    assert data.deviation == pytest.approx((PIXELS / 255).std())
    assert sources.load(str(data_dir), classes=10, bad_rows="refuse").digest() == data.digest()


def test_gzipped_and_dotted_file_names_load_the_same_data(data_dir: Path) -> None:
    """Two IDX files are gzipped, and a third gets a dotted name. The dataset's digest does not change."""
    plain = idx.load(data_dir, classes=10)
    for name in (TRAIN_IMAGES, HELD_OUT_LABELS):
        (data_dir / f"{name}.gz").write_bytes(gzip.compress((data_dir / name).read_bytes()))
        (data_dir / name).unlink()
    (data_dir / TRAIN_LABELS).rename(data_dir / "train-labels.idx1-ubyte")
    again = idx.load(data_dir, classes=10)
    assert again.digest() == plain.digest()


def test_missing_data_or_wrong_class_count_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match=r"no such file or directory; pass digits"):
        idx.load(tmp_path / "nowhere", classes=10)
    with pytest.raises(InvalidArgument, match=r"no data set; found: nothing; pass digits"):
        sources.load(str(tmp_path), classes=10, bad_rows="refuse")
    with pytest.raises(InvalidArgument, match=r"classes 9; the digits have 10"):
        sources.load("digits", classes=9, bad_rows="refuse")


WRONG: dict[str, tuple[str, Callable[[bytes], bytes], str]] = {
    "labels as images": (TRAIN_IMAGES, lambda _: packed(LABELS), r"magic number 0x00000801: expected 0x00000803"),
    "empty": (TRAIN_LABELS, lambda _: b"", r"magic number 0x-: expected 0x00000801"),
    "random": (HELD_OUT_IMAGES, lambda _: b"\x89PNG\r\n\x1a\n", r"t10k-images.*0x89504e47.*is an IDX file"),
    "floats": (TRAIN_IMAGES, lambda old: old[:2] + b"\x0d" + old[3:], r"0x00000d03.*only unsigned bytes"),
    "a web page": (TRAIN_LABELS, lambda _: b"<!DOCTYPE html>", "it is a web page: download the file itself"),
    "cut in its header": (TRAIN_IMAGES, lambda old: old[:9], "ends within its header"),
    "no rows": (TRAIN_LABELS, lambda _: packed(LABELS[:0]), "number of rows 0: expected at least 1"),
    "no height": (TRAIN_IMAGES, lambda _: packed(PIXELS[:, :0]), "height 0: expected 1 to 1024"),
    "huge width": (TRAIN_IMAGES, lambda old: old[:12] + b"\xff" * 4 + old[16:], "width 4294967295: expected 1 to"),
    "too many rows": (TRAIN_IMAGES, lambda old: old[:4] + b"\xff" * 4 + old[8:], r"bytes: expected at most 1073741824"),
    "too long": (TRAIN_LABELS, lambda old: old + b"x", r"has data after the 12 values .*expected 20 bytes"),
}


@pytest.mark.parametrize(("name", "change", "message"), WRONG.values(), ids=WRONG.keys())
def test_malformed_file_is_rejected_under_every_bad_row_policy(
    data_dir: Path, name: str, change: Callable[[bytes], bytes], message: str
) -> None:
    """A wrong header or trailing data is an error even with `skip`, and the error names the file."""
    path = data_dir / name
    path.write_bytes(change(path.read_bytes()))
    for policy in idx.BAD_ROWS:
        with pytest.raises(InvalidArgument, match=message) as caught:
            idx.load(data_dir, classes=10, bad_rows=policy)
        assert str(path) in str(caught.value)


def test_corrupt_gzip_file_is_rejected(data_dir: Path) -> None:
    """Truncated data, a wrong checksum and a file that is not gzip are all reported as corrupt."""
    intact = gzip.compress((data_dir / TRAIN_IMAGES).read_bytes())
    (data_dir / TRAIN_IMAGES).unlink()
    path = data_dir / f"{TRAIN_IMAGES}.gz"
    flipped = bytearray(intact)
    flipped[-5] ^= 1  # This byte is in the trailing checksum.
    for wrong in (intact[:-20], bytes(flipped), b"not gzip at all", intact[:-8]):
        path.write_bytes(wrong)
        with pytest.raises(InvalidArgument, match=r"ubyte\.gz: corrupt gzip file"):
            idx.load(data_dir, classes=10, bad_rows="skip")


def test_gzip_bomb_is_rejected_before_decompression(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A header that declares an impossible size allocates no array. 10 MB of trailing data is rejected without being
    read.
    """
    (data_dir / TRAIN_IMAGES).unlink()
    path = data_dir / f"{TRAIN_IMAGES}.gz"
    monkeypatch.setattr(idx.np, "empty", lambda *_: pytest.fail("memory was allocated"))
    path.write_bytes(gzip.compress(struct.pack(">4B3I", 0, 0, 8, 3, 1000, 1000, 1000)))
    with pytest.raises(InvalidArgument, match="cannot be compressed into its"):
        idx.load(data_dir, classes=10)
    monkeypatch.undo()
    path.write_bytes(gzip.compress(packed(PIXELS) + bytes(10_000_000)))
    read: list[int] = []
    original = gzip.GzipFile.read

    def counted(self: gzip.GzipFile, size: int | None = -1) -> bytes:
        read.append(size or 0)
        return original(self, size)

    monkeypatch.setattr(gzip.GzipFile, "read", counted)
    with pytest.raises(InvalidArgument, match="has data after"):
        idx.load(data_dir, classes=10)
    assert sum(read) < 1000


def test_bad_rows_are_counted_and_named(data_dir: Path) -> None:
    """Six labels are out of range. The error lists the first five rows, and `skip` loads only the valid rows."""
    wrong = LABELS.copy()
    wrong[[2, 3, 4, 5, 6, 9]] = 10, 255, 11, 12, 13, 99
    (data_dir / TRAIN_LABELS).write_bytes(packed(wrong))
    message = r"train-labels-idx1-ubyte: 6 rows with a label outside 0 to 9: 2, 3, 4, 5, 6, \.\.\."
    with pytest.raises(InvalidArgument, match=message) as caught:
        idx.load(data_dir, classes=10)
    assert "--bad-rows skip" in caught.value.hint
    data = idx.load(data_dir, classes=10, bad_rows="skip")
    assert [(row.count, row.first) for row in data.bad_rows] == [(6, (2, 3, 4, 5, 6))]
    good = [0, 1, 7, 8, 10, 11]
    assert data.training.labels.tolist() == LABELS[good].tolist()
    assert np.array_equal(data.training.pixels, PIXELS[good])
    assert len(idx.load(data_dir, classes=256).training) == 12


def test_truncated_and_unlabeled_rows_are_bad_rows(data_dir: Path) -> None:
    """Both kinds are reported and can be skipped. Loading still fails if no training row remains."""
    (data_dir / TRAIN_IMAGES).write_bytes(packed(PIXELS)[: 16 + 9 * 72 + 5])  # Nine rows and part of the tenth.
    (data_dir / HELD_OUT_LABELS).write_bytes(packed(LABELS[:3]))
    with pytest.raises(InvalidArgument) as caught:
        idx.load(data_dir, classes=10)
    assert "train-images-idx3-ubyte: 3 rows cut off: 9, 10, 11" in caught.value.cause
    assert "t10k-images-idx3-ubyte: 1 row without label: 3" in caught.value.cause
    data = idx.load(data_dir, classes=10, bad_rows="skip")
    assert (len(data.training), len(data.held_out)) == (9, 3)
    (data_dir / TRAIN_IMAGES).write_bytes(packed(PIXELS)[:20])
    with pytest.raises(InvalidArgument, match="no valid training row is left"):
        idx.load(data_dir, classes=10, bad_rows="skip")


def test_different_training_and_held_out_image_sizes_are_rejected(data_dir: Path) -> None:
    (data_dir / HELD_OUT_IMAGES).write_bytes(packed(PIXELS[:4, :8]))
    with pytest.raises(InvalidArgument, match="training images are 9 x 8, but held-out images are 8 x 8"):
        idx.load(data_dir, classes=10)


def test_unreadable_file_reports_the_permission_error(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def denied(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "open", denied)
    with pytest.raises(InvalidArgument, match=r"Permission denied; check that the file exists"):
        idx.load(data_dir, classes=10)
