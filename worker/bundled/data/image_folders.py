"""Reads directories with one subdirectory of image files per class, as torchvision's ImageFolder does. Needs Pillow."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.checks import BYTES_MAX, CLASSES_MAX, SIDE_MAX, bad_rows_at
from paramserver.worker.bundled.data.convert import Array, Rows
from paramserver.worker.bundled.data.naming import DEPTH_MAX, ambiguous, pairs, split_of

if TYPE_CHECKING:
    from PIL.Image import Image

ENDINGS = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".pgm", ".ppm", ".tif", ".tiff", ".webp")
RESIZED = (64, 64)
"""Images are resized to this size if they have no common size, or if their common size exceeds the limits."""
_ORIENTATION = 0x0112
"""The EXIF tag for an image's orientation. Values of 5 and above swap height and width."""


def find(folder: Path, depth: int = DEPTH_MAX) -> tuple[Path, Path | None] | None:
    """Return the training directory and the held-out directory, if any. Return None if there are no images."""
    below = _folders(folder)
    found = [pair for pair in pairs(below) if _has_classes(pair[0])]
    if len(found) > 1:
        raise ambiguous(folder, [training for training, _ in found])
    if found:
        training, held_out = found[0]
    elif _has_classes(folder):
        siblings = pairs(_folders(folder.parent)) if split_of(folder.name)[0] == "train" else []
        training, held_out = folder, dict(siblings).get(folder)
    elif len(below) == 1 and depth:  # An unpacked archive adds a directory level.
        return find(below[0], depth - 1)
    else:
        return None
    return training, held_out if held_out is not None and _has_classes(held_out) else None


def read(training: Path, held_out: Path | None) -> tuple[list[Rows], int]:
    """Return the images of both directories, and the number of classes. Raises InvalidArgument."""
    _require_pillow(training)
    folders = [training] if held_out is None else [training, held_out]
    files = [[(one.name, path) for one in _folders(folder) for path in _images(one)] for folder in folders]
    names = sorted({name for name, _ in files[0]})
    if len(names) > CLASSES_MAX:
        raise InvalidArgument(f"data {training}: found {len(names)} classes", f"use at most {CLASSES_MAX}")
    # If every directory name is a number below CLASSES_MAX, that number is the class label. Otherwise the classes are
    # numbered in the sorted order of their names.
    numeric = all(name.isdecimal() and int(name) < CLASSES_MAX for name in names)
    classes = max(map(int, names)) + 1 if numeric else len(names)
    size = _common_size([path for _, path in files[0]], max(map(len, files)))
    return [_rows(folder, some, size, numeric) for folder, some in zip(folders, files, strict=True)], classes


def held_out_part(folder: Path, depth: int = DEPTH_MAX) -> Path:
    """Return the test or validation directory if `folder` holds a complete data set, and otherwise `folder`."""
    below = _folders(folder)
    if held_out := next((second for _, second in pairs(below) if second is not None), None):
        return held_out
    if len(below) == 1 and depth and _folders(below[0]) and not any(map(_is_image, os.listdir(folder))):
        return held_out_part(below[0], depth - 1)  # An unpacked archive adds a directory level.
    return folder


def read_one(path: Path, image: tuple[int, int]) -> Rows | None:
    """Return an image file, or all images below a directory, resized to (height, width). Return None if there are none.

    An image's label is the name of the subdirectory that contains it, if any. Raises InvalidArgument.
    """
    if path.is_dir():
        folder, paths = path, _images(path)
    else:
        folder, paths = path.parent, [path] if _is_image(path.name) else []
    if not paths:
        return None
    _require_pillow(path)
    if len(paths) * image[0] * image[1] > BYTES_MAX:
        raise InvalidArgument(f"data {path}: {len(paths)} images exceed {BYTES_MAX} bytes", "use fewer")
    files = [("" if one.parent == folder else one.relative_to(folder).parts[0], one) for one in paths]
    return _rows(folder, files, (image[1], image[0]), numeric=False)


def _require_pillow(path: Path) -> None:
    try:
        import PIL  # noqa: F401
    except ImportError:
        raise InvalidArgument(
            f"data {path}: reading image files needs Pillow", "pip install 'paramserver[images]'"
        ) from None


def _folders(folder: Path) -> list[Path]:
    with os.scandir(folder) as entries:
        return sorted(Path(one) for one in entries if one.is_dir() and not is_hidden(one.name))


def is_hidden(name: str) -> bool:
    return name.startswith(".") or name in ("__MACOSX", "__pycache__", "lost+found")


def _is_image(name: str) -> bool:
    return name.lower().endswith(ENDINGS) and not is_hidden(name)


def _has_classes(folder: Path) -> bool:
    """Return whether at least two subdirectories contain images, and they are not `train` and `test`."""
    found = [one for one in _folders(folder) if any(map(_is_image, os.listdir(one)))]
    return len(found) >= 2 and len({split_of(one.name)[0] for one in found} - {None}) < 2


def _images(folder: Path) -> list[Path]:
    """Return the image files in and below `folder`, in the same order on every file system."""
    here = [folder / name for name in sorted(os.listdir(folder)) if _is_image(name)]
    return here + [path for one in _folders(folder) for path in _images(one)]


def _common_size(paths: list[Path], count: int) -> tuple[int, int]:
    """Return the (width, height) to which all images are resized.

    This is the size that most images have, provided that `count` images of that size fit the limits. Otherwise it is
    RESIZED.
    """
    from PIL import Image

    sizes: Counter[tuple[int, int]] = Counter()
    sample = paths[:: max(1, len(paths) // 1000)]
    for path in sample:
        try:
            with Image.open(path) as image:
                sizes[image.size[::-1] if image.getexif().get(_ORIENTATION, 1) >= 5 else image.size] += 1
        except Exception:  # `_rows` reports this file as a bad row.
            continue
    for (width, height), found in sizes.most_common(1):
        if 2 * found > sizes.total() and max(width, height) <= SIDE_MAX and count * width * height <= BYTES_MAX:
            return width, height
    if count * RESIZED[0] * RESIZED[1] > BYTES_MAX:
        raise InvalidArgument(f"data {paths[0].parent.parent}: {count} images exceed {BYTES_MAX} bytes", "use fewer")
    return RESIZED


def _rows(folder: Path, files: list[tuple[str, Path]], size: tuple[int, int], numeric: bool) -> Rows:
    from PIL import Image, ImageOps

    pixels: Array = np.empty((len(files), size[1], size[0]), np.uint8)
    labels: list[str] = []
    places: list[int | str] = []
    unreadable: list[int | str] = []
    notes: dict[str, None] = {}
    for name, path in files:
        place = str(path.relative_to(folder))
        try:
            with Image.open(path) as image:
                gray = _gray(ImageOps.exif_transpose(image))
                if Image.getmodebase(image.mode) != "L":
                    notes["color converted to grayscale"] = None
        except Exception:  # Pillow's decoders raise many types for a corrupt file
            unreadable.append(place)
            continue
        if gray.size != size:
            gray = gray.resize(size, Image.Resampling.BILINEAR)
            notes[f"resized to {size[1]} x {size[0]}"] = None
        pixels[len(labels)] = np.asarray(gray)
        labels.append(name)
        places.append(place)
    return Rows(
        folder.name,
        [pixels[: len(labels)]] if labels else [],
        np.array(labels, np.str_),
        places,
        eight_bit=True,
        named=not numeric,
        bad=bad_rows_at(folder.name, unreadable, "that Pillow cannot read as 8- or 16-bit images"),
        notes=list(notes),
        paths=[path for _, path in files],
        rendered=True,
    )


def _gray(image: Image) -> Image:
    """Convert to 8-bit grayscale.

    Pillow's conversion clips 16-bit images and ignores transparency, so this function handles both cases itself.
    """
    from PIL import Image

    if image.mode.startswith(("I", "F")):
        values = np.asarray(image)
        if image.mode == "F" or values.min() < 0 or values.max() > 0xFFFF:
            raise ValueError("the pixel range is unknown")
        return Image.fromarray((values >> 8).astype(np.uint8))
    if "A" in image.getbands() or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("L")
