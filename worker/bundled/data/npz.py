"""Reads images and labels from NumPy's .npz files.

A data set is one file (Keras, MedMNIST), a training and a test file, or four files with one array each (KMNIST).
Invariants: an array's size is checked against the limit before memory is allocated for it, and no pickle is loaded.
"""

from __future__ import annotations

import glob
import math
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.checks import BYTES_MAX, SIDE_MAX
from paramserver.worker.bundled.data.convert import Array, Rows
from paramserver.worker.bundled.data.naming import SHOWN_MAX, ambiguous, split_of

ENDING = ".npz"
FILES = (("train-imgs", "train-labels"), ("test-imgs", "test-labels"))
"""The name suffixes of the four files that hold one array each."""
_ROLES = {
    "labels": {"y", "label", "labels", "target", "targets"},
    "images": {"x", "image", "images", "img", "imgs", "data", "pixels", "features", "inputs"},
}
_NAMES = "name the arrays x_train, y_train, x_test and y_test, or x and y"
_SHAPES = "expected numbers of shape [n, height, width], with 1, 3 or 4 channels first or last, or [n, side * side]"
_CHANNELS = (1, 3, 4)


def read(path: Path, held_out: Path | None) -> list[Rows]:
    """Return the training rows from `path`, followed by the held-out rows if there are any.

    The held-out rows come from `path` if it has them, and otherwise from `held_out`. Raises InvalidArgument.
    """
    pairs = _pairs(path)
    places = [(path, names) for names in pairs]
    if held_out is not None and len(pairs) == 1:
        places.append((held_out, _pairs(held_out)[-1]))
    parts = [_rows(file, images, file, labels) for file, (images, labels) in places]
    if unused := [name for name in _names(path) if not any(name in pair for pair in pairs)]:
        parts[0].notes.append(f"ignored arrays {listed(unused, ', ')}")
    return parts


def read_one(path: Path) -> Rows:
    """Return the test images of a file, or else its only images. They need not have labels. Raises InvalidArgument."""
    names = _names(path)
    if len(names) == 1:
        labels_file = path.with_name(path.name.replace("-imgs.", "-labels."))
        has_labels = labels_file != path and labels_file.exists()
        return _rows(path, names[0], labels_file, "arr_0") if has_labels else _unlabelled(path, names[0])
    found = _roles(names)
    roles = next((found[split] for split in ("test", "val", None, "train") if "images" in found.get(split, ())), None)
    if roles is not None and "labels" not in roles:
        rows = _unlabelled(path, roles["images"])
        rows.notes.append(f"images from {roles['images']}")
        return rows
    images, labels = (roles["images"], roles["labels"]) if roles else _pairs(path)[-1]
    rows = _rows(path, images, path, labels)
    if len(names) > 2:
        rows.notes.append(f"images from {images}")
    return rows


def read_separate(prefix: Path) -> list[Rows]:
    """Return the rows of four files whose names start with `prefix`. Raises InvalidArgument."""
    files = [[prefix.with_name(f"{prefix.name}-{end}{ENDING}") for end in pair] for pair in FILES]
    return [_rows(images, "arr_0", labels, "arr_0") for images, labels in files]


def separate(place: Path) -> Path | None:
    """Return the common prefix of a data set that has four files with one array each, or None.

    `place` is either the directory of these files or the prefix itself.
    """
    folder, name = (place, "*") if place.is_dir() else (place.parent, glob.escape(place.name))
    end = f"-{FILES[0][0]}{ENDING}"
    found = [one.with_name(one.name.removesuffix(end)) for one in sorted(folder.glob(name + end))]
    if len(found) > 1:
        raise ambiguous(place, found)
    return found[0] if found else None


def _pairs(path: Path) -> list[tuple[str, str]]:
    """Return the names of the (image, label) arrays for training, followed by the held-out pair if there is one."""
    names = _names(path)
    with _opened(path) as archive:
        if all(re.fullmatch(r"arr_\d", name) for name in names):  # np.savez gives these names to positional arguments.
            labels = [name for name in names if math.prod(_header(archive, name)[0][1:]) == 1]
            images = [name for name in names if name not in labels]
            if len(images) == len(labels) in (1, 2):
                return list(zip(images, labels, strict=True))
    found = _roles(names)
    complete = {split: (roles["images"], roles["labels"]) for split, roles in found.items() if len(roles) == 2}
    if len(complete) == 1 and "train" not in found:
        return list(complete.values())
    training = complete.get("train") or complete.get(None)
    if training is None:
        there = ", ".join(names[:SHOWN_MAX]) or "nothing"
        raise InvalidArgument(f"data {path}: no training images with labels; found: {there}", _NAMES)
    held_out = complete.get("test") or complete.get("val")
    return [training, held_out] if held_out else [training]


def _names(path: Path) -> list[str]:
    with _opened(path) as archive:
        return [one.removesuffix(".npy") for one in archive.namelist() if one.endswith(".npy")]


def _roles(names: list[str]) -> dict[str | None, dict[str, str]]:
    """Return the name of each array by its split, and then by "images" or "labels"."""
    found: dict[str | None, dict[str, str]] = {}
    for name in names:
        split, rest = split_of(name)
        words = set(re.findall("[a-z]+", rest))
        role = next((role for role, known in _ROLES.items() if words and words <= known), None)
        if role is not None:
            found.setdefault(split, {}).setdefault(role, name)
    return found


def _unlabelled(path: Path, name: str) -> Rows:
    images = _images(_array(path, name), f"data {path}: {name}")
    labels, eight_bit = np.full(len(images), ""), images.dtype == np.uint8
    return Rows(f"{path.name}, {name}", [images], labels, range(len(images)), eight_bit=eight_bit, paths=[path])


def _rows(images_file: Path, images_name: str, labels_file: Path, labels_name: str) -> Rows:
    images = _images(_array(images_file, images_name), f"data {images_file}: {images_name}")
    labels = _labels(_array(labels_file, labels_name), f"data {labels_file}: {labels_name}")
    if len(images) != len(labels):
        raise InvalidArgument(
            f"data {images_file}: {images_name} has {len(images)} rows, {labels_name} {len(labels)}",
            "each image needs one label, and the first axis must count the images",
        )
    file = f"{labels_file.name}, {labels_name}"
    paths = [images_file, labels_file]
    return Rows(file, [images], labels, range(len(labels)), eight_bit=images.dtype == np.uint8, paths=paths)


def _images(array: Array, what: str) -> Array:
    """Return a view of shape [n, height, width] or [n, height, width, 3]."""
    images = array
    if array.ndim == 2 and (side := math.isqrt(array.shape[1])) ** 2 == array.shape[1]:
        images = array.reshape(len(array), side, side)
    elif array.ndim == 4:
        if array.shape[3] not in _CHANNELS:
            images = np.moveaxis(array, 1, 3)
        if images.shape[3] in _CHANNELS:
            images = images[..., 0] if images.shape[3] == 1 else images[..., :3]
    shaped = images.ndim >= 3 and images.shape[3:] in ((), (3,))
    if not shaped or array.dtype.kind not in "buif" or not array.size:
        raise InvalidArgument(f"{what} is {array.dtype} {list(array.shape)}", _SHAPES)
    if max(images.shape[1:]) > SIDE_MAX:
        raise InvalidArgument(f"{what} is {list(array.shape)}", f"scale the images down to {SIDE_MAX} pixels per side")
    return images


def _labels(array: Array, what: str) -> Array:
    """Return one number or class name per image."""
    if array.dtype.kind in "buifUS":
        if array.ndim == 1 or (array.ndim == 2 and 1 in array.shape):
            return np.char.decode(array.ravel(), errors="replace") if array.dtype.kind == "S" else array.ravel()
        if array.ndim == 2 and array.dtype.kind in "buif" and array.size:
            one_hot = ((array == 1).sum(axis=1) == 1) & ((array != 0).sum(axis=1) == 1)
            if one_hot.any():
                return np.where(one_hot, array.argmax(axis=1), -1)
    raise InvalidArgument(
        f"{what} is {array.dtype} {list(array.shape)}", "expected labels of shape [n] or [n, 1], or one-hot rows"
    )


def _array(path: Path, name: str) -> Array:
    with _opened(path) as archive:
        if f"{name}.npy" not in archive.namelist():
            raise InvalidArgument(f"data {path}: no array {name}", "write the file with np.savez(file, array)")
        shape, dtype = _header(archive, name)
        if dtype.hasobject:
            raise InvalidArgument(
                f"data {path}: {name} holds pickled Python objects", "save it as an array of numbers or strings"
            )
        if (size := dtype.itemsize * math.prod(shape)) > BYTES_MAX:
            raise InvalidArgument(
                f"data {path}: {name} has {size} bytes, and the limit is {BYTES_MAX}", "use uint8 or fewer rows"
            )
        with archive.open(f"{name}.npy") as member:
            return np.lib.format.read_array(member, allow_pickle=False)


def _header(archive: zipfile.ZipFile, name: str) -> tuple[tuple[int, ...], np.dtype]:
    with archive.open(f"{name}.npy") as member:
        version = np.lib.format.read_magic(member)
        parse = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
        shape, _, dtype = parse(member)
    return shape, dtype


@contextmanager
def _opened(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(path) as archive:
            yield archive
    except InvalidArgument:
        raise
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, NotImplementedError) as error:
        raise InvalidArgument(f"data {path}: not a valid .npz file: {error}", "copy or download it again") from None
