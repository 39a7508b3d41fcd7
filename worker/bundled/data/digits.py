"""Loads the handwritten digits that scikit-learn ships: 1797 images of 8 x 8 pixels in ten classes.

The split into training and held-out images is fixed, so it is the same for every rank, run and machine. It uses SHA-256
instead of a random generator, whose output could change with a NumPy release.
"""

from __future__ import annotations

import gzip
import hashlib
import importlib.util
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.dataset import Dataset, Images, IntArray, dataset

NAME = "digits"
CLASSES = 10
SIDE = 8
HELD_OUT = 360
"""The number of held-out images, about a fifth of the data set."""
PIXEL_MAX = 16


def load() -> Dataset:
    """Load the data set. This needs scikit-learn, which the `demo` extra installs."""
    values, labels = _bundled()
    pixels = values.astype(np.uint8).reshape(-1, SIDE, SIDE)
    order = split_order(len(labels))
    held_out, training = (Images(pixels[some], labels[some]) for some in (order[:HELD_OUT], order[HELD_OUT:]))
    return dataset(NAME, training, held_out, classes=CLASSES, pixel_max=PIXEL_MAX)


def installed() -> bool:
    return importlib.util.find_spec("sklearn") is not None


def _bundled() -> tuple[npt.NDArray[np.float64], IntArray]:
    """Return the pixels [1797, 64], with values from 0 to 16, and the labels [1797]."""
    found = importlib.util.find_spec("sklearn")
    if found is None or not found.submodule_search_locations:
        raise InvalidArgument("scikit-learn is not installed", "pip install 'paramserver[demo]'")
    file = Path(found.submodule_search_locations[0]) / "datasets" / "data" / "digits.csv.gz"
    if file.exists():
        # Read the file without importing scikit-learn. The import takes a second, and the other workers would have to
        # wait that much longer for a restarted worker.
        with gzip.open(file, "rt", encoding="ascii") as text:
            table = np.loadtxt(text, delimiter=",")
    else:
        from sklearn.datasets import load_digits

        bundled: Any = load_digits()
        table = np.column_stack([bundled.data, bundled.target])
    return table[:, : SIDE * SIDE], table[:, SIDE * SIDE].astype(np.int64)


def split_order(count: int) -> IntArray:
    """Return a fixed permutation of range(count), sorted by the SHA-256 of each position."""
    keys = [hashlib.sha256(b"digits split %d" % position).digest() for position in range(count)]
    return np.asarray(sorted(range(count), key=keys.__getitem__), dtype=np.int64)
