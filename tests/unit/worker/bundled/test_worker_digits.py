"""Tests the split, normalization and contents of the bundled digits data set."""

from __future__ import annotations

import hashlib

import numpy as np

from paramserver.worker.bundled.data import digits

SPLIT = "8c85f91c243f2bcf"


def test_the_split_is_fixed_and_disjoint() -> None:
    """The 1,797 images split into 1,437 for training and 360 held out, in an order with a fixed hash."""
    data = digits.load()
    assert data.training.pixels.shape == (1437, 8, 8)
    assert data.held_out.pixels.shape == (360, 8, 8)
    assert (data.training.pixels.min(), data.training.pixels.max()) == (0, 16)
    order = digits.split_order(1797)
    assert sorted(order) == list(range(1797))
    # Changing the split changes every accuracy that was ever reported.
    assert hashlib.sha256(order.astype("<i8").tobytes()).hexdigest()[:16] == SPLIT
    assert np.bincount(data.held_out.labels).min() >= 25


def test_normalized_images_have_zero_mean_and_unit_deviation() -> None:
    """The bundled training digits normalize to float32 with mean 0 and standard deviation 1. Loading them again
    gives the same digest.
    """
    data = digits.load()
    images = data.normalised(data.scaled(data.training.pixels))
    assert images.dtype == np.float32
    assert abs(float(images.mean(dtype=np.float64))) < 1e-6
    assert abs(float(images.std(dtype=np.float64)) - 1) < 1e-6
    assert data.scaled(data.training.pixels).max() == 1.0
    assert data.held_out_images().shape == (360, 8, 8)
    assert data.digest() == digits.load().digest()


def test_bundled_digits_match_scikit_learn() -> None:
    # A top-level import would add two seconds to every test collection.
    from sklearn.datasets import load_digits

    bundled = load_digits()
    pixels, labels = digits._bundled()
    assert np.array_equal(pixels, bundled.data)
    assert np.array_equal(labels, bundled.target)
