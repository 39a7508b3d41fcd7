"""Finds and loads the data set that `--data` names: digits, IDX files, CSV files, .npz files or image directories."""

from __future__ import annotations

from pathlib import Path

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import digits, idx, image_folders, naming, npz, tables
from paramserver.worker.bundled.data.checks import OnBadRows
from paramserver.worker.bundled.data.convert import Rows, assemble
from paramserver.worker.bundled.data.dataset import Dataset

_ENDINGS = (npz.ENDING, *tables.ENDINGS)


def load(data: str, *, classes: int, bad_rows: OnBadRows) -> Dataset:
    """Load a data set. Class names and image directories override `classes`. Raises InvalidArgument."""
    if data == digits.NAME:
        if classes != digits.CLASSES:
            raise InvalidArgument(f"classes {classes}", f"the digits have {digits.CLASSES}")
        return digits.load()
    try:
        return _load(Path(data), classes, bad_rows)
    except OSError as error:
        raise InvalidArgument(
            f"data {error.filename or data}: {error.strerror or error}",
            "check that the path exists and that you may read it",
        ) from None


def _load(path: Path, classes: int, bad_rows: OnBadRows) -> Dataset:
    if path.name.lower().endswith(_ENDINGS) and not path.is_dir():
        path.stat()
        found = naming.pairs(_data_files(path.parent, 0))
        pair = next((pair for pair in found if path in pair), (path, None))
        return assemble(str(path), _read(*pair, classes), classes=classes, bad_rows=bad_rows)
    try:
        naming.find(path)
    except InvalidArgument:
        if (other := _search(path, classes)) is None:
            raise
    else:
        return idx.load(path, classes=classes, bad_rows=bad_rows)
    parts, classes = other
    return assemble(str(path), parts, classes=classes, bad_rows=bad_rows)


def _search(path: Path, classes: int) -> tuple[list[Rows], int] | None:
    """Return the rows and the number of classes of a data set that is not in IDX format, or None if there is none."""
    if (prefix := npz.separate(path)) is not None:
        return npz.read_separate(prefix), classes
    if not path.is_dir():
        return None
    # Look for image directories first. A train.csv next to them would list file names, not pixels.
    if (folders := image_folders.find(path)) is not None:
        return image_folders.read(*folders)
    files = _data_files(path, naming.DEPTH_MAX)
    found = naming.pairs(files) or [(file, None) for file in files]
    nearest = min((len(file.parts) for file, _ in found), default=0)
    found = [pair for pair in found if len(pair[0].parts) == nearest]
    if len(found) > 1:
        raise naming.ambiguous(path, [file for file, _ in found])
    return (_read(*found[0], classes), classes) if found else None


def _data_files(folder: Path, depth: int) -> list[Path]:
    files = [one for one in naming.below(folder, depth) if one.name.lower().endswith(_ENDINGS)]
    return [one for one in files if one.suffix != ".gz" or one.with_suffix("") not in files]


def _read(training: Path, held_out: Path | None, classes: int) -> list[Rows]:
    if training.suffix.lower() == npz.ENDING:
        return npz.read(training, held_out)
    return tables.read(training, held_out, classes)
