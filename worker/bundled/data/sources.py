"""Finds and loads the data set that `--data` names: digits, IDX files, CSV files, .npz files or image directories."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import digits, idx, image_folders, inputs, naming, npz, tables
from paramserver.worker.bundled.data.checks import OnBadRows
from paramserver.worker.bundled.data.convert import Rows, assemble, check_not_empty
from paramserver.worker.bundled.data.dataset import Dataset
from paramserver.worker.bundled.data.ignored import ignored


def load(data: str, *, classes: int, bad_rows: OnBadRows, test: str | None = None) -> Dataset:
    """Load a data set. Class names and image directories override `classes`. Raises InvalidArgument.

    `test` is the path of labelled images, which replace the data set's own held-out images.
    """
    if data == digits.NAME:
        if classes != digits.CLASSES:
            raise InvalidArgument(f"classes {classes}", f"the digits have {digits.CLASSES}")
        return digits.load()
    path = Path(data)
    with inputs.readable(path):
        found = _search(path, classes, paired=test is None)
        if not isinstance(found, naming.FileSet):
            parts, classes = found
        elif test is None:
            loaded = idx.load(path, classes=classes, bad_rows=bad_rows)
            return replace(loaded, ignored=ignored(path, found.files.values()))
        else:
            parts = [idx.read_one(*found.pair("training"))]
        if test is not None:
            parts = [parts[0], _test_rows(test, str(path), parts[0], classes)]
        loaded = assemble(str(path), parts, classes=classes, bad_rows=bad_rows)
        return replace(loaded, ignored=ignored(path, (file for part in parts for file in part.paths)))


def _test_rows(path: str, name: str, training: Rows, classes: int) -> Rows:
    check_not_empty(name, training)
    height, width = training.blocks[0].shape[1:3]
    rows = inputs.read(path, (height, width), classes)
    if not rows.has_label.any():
        raise InvalidArgument(
            f"test data {path}: the images have no labels", "add labels, or classify them with `paramserver predict`"
        )
    rows.notes.append(f"held-out images from {path}")
    return rows


def _search(path: Path, classes: int, *, paired: bool) -> tuple[list[Rows], int] | naming.FileSet:
    """Return the rows and the number of classes, or the files of an IDX data set.

    Without `paired`, the training file's counterpart is not read.
    """
    if path.name.lower().endswith(inputs.ENDINGS) and not path.is_dir():
        path.stat()
        found = naming.pairs(inputs.data_files(path.parent, 0)) if paired else []
        return _read(*next((pair for pair in found if path in pair), (path, None)), classes), classes
    if not paired and naming.is_idx_images(path) and (labels := naming.labels_of(path)):
        return [idx.read_one(path, labels)], classes
    try:
        return naming.find(path)
    except InvalidArgument:
        if (other := _search_other(path, classes, paired=paired)) is None:
            raise
    return other


def _search_other(path: Path, classes: int, *, paired: bool) -> tuple[list[Rows], int] | None:
    """Return the rows and the number of classes of a data set that is not in IDX format, or None if there is none."""
    if (prefix := npz.separate(path)) is not None:
        return npz.read_separate(prefix), classes
    if not path.is_dir():
        return None
    # Look for image directories first. A train.csv next to them would list file names, not pixels.
    if (folders := image_folders.find(path)) is not None:
        return image_folders.read(folders[0], folders[1] if paired else None)
    files = inputs.data_files(path, naming.DEPTH_MAX)
    found = naming.pairs(files) or [(file, None) for file in files]
    nearest = min((len(file.parts) for file, _ in found), default=0)
    found = [pair for pair in found if len(pair[0].parts) == nearest]
    if len(found) > 1:
        raise naming.ambiguous(path, [file for file, _ in found])
    return (_read(found[0][0], found[0][1] if paired else None, classes), classes) if found else None


def _read(training: Path, held_out: Path | None, classes: int) -> list[Rows]:
    is_npz = training.suffix.lower() == npz.ENDING
    parts = npz.read(training, held_out) if is_npz else tables.read(training, held_out, classes)
    if held_out is not None and held_out in parts[-1].paths:
        parts[0].notes.append(f"training images from {training.name}, held-out images from {held_out.name}")
    return parts
