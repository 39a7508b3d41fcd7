"""The limits and checks that apply to a data set in any file format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.dataset import BadRows, Dataset, Images, dataset
from paramserver.worker.bundled.data.naming import PARTS

BYTES_MAX = 1 << 30
"""Limit for the uncompressed values of one file."""
SIDE_MAX = 1024
"""Limit for an image's height and width."""
CLASSES_MAX = 256
NAMED_MAX = 5
"""How many bad rows of one kind a message lists."""
PIXEL_MAX = 255

OnBadRows = Literal["refuse", "skip"]
BAD_ROWS: tuple[OnBadRows, ...] = ("refuse", "skip")


def bad_rows_at(file: str, places: Sequence[int | str], why: str) -> list[BadRows]:
    """Return a report of the bad rows at `places`, or an empty list if there are none."""
    return [BadRows(file, len(places), tuple(places[:NAMED_MAX]), why)] if places else []


def labelled(pixels: Any, labels: Any, classes: int, file: str) -> tuple[Images, list[BadRows]]:
    """Return the images with a label from 0 to classes - 1, and a report of the others."""
    wrong = (labels < 0) | (labels >= classes)
    if not wrong.any():
        return Images(pixels, labels.astype(np.int64)), []
    bad = bad_rows_at(file, np.flatnonzero(wrong).tolist(), f"with a label outside 0 to {classes - 1}")
    return Images(pixels[~wrong], labels[~wrong].astype(np.int64)), bad


def checked(
    name: str, training: Images, held_out: Images, bad: list[BadRows], *, classes: int, bad_rows: OnBadRows
) -> Dataset:
    """Build a data set. Raises InvalidArgument for an empty split, unequal image sizes or disallowed bad rows."""
    if bad and bad_rows == "refuse":
        raise InvalidArgument(
            f"data {name}: " + "; ".join(map(str, bad)),
            "fix the files, set --classes if there are more classes, or ignore these rows with --bad-rows skip",
        )
    parts = (training, held_out)
    for what, images in zip(PARTS, parts, strict=True):
        if not len(images):
            raise InvalidArgument(f"data {name}: no valid {what} row is left", "check that these are the right files")
    if training.pixels.shape[1:] != held_out.pixels.shape[1:]:
        first, second = (" x ".join(map(str, images.pixels.shape[1:])) for images in parts)
        raise InvalidArgument(
            f"data {name}: training images are {first}, but held-out images are {second}", "use files of one data set"
        )
    return dataset(name, training, held_out, classes=classes, pixel_max=PIXEL_MAX, bad_rows=tuple(bad))
