"""Classifies images with the bundled networks that `paramserver worker` trains.

Images are normalized in the same way as during training.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.serving.predictors import Predict, arrays
from paramserver.worker.bundled.data import sources
from paramserver.worker.bundled.training.evaluate import IMAGES_AT_ONCE
from paramserver.worker.bundled.training.layers import Array
from paramserver.worker.bundled.training.network import NeuralNetwork, build
from paramserver.worker.publish.subscriber import Weights


class Bundled:
    """Creates a predictor for each version. `data` and `classes` must be the values that were used for training."""

    def __init__(self, data: str, classes: int) -> None:
        """Load the data set to find its image size and normalization. Raises InvalidArgument."""
        known = sources.load(data, classes=classes, bad_rows="skip")
        self._image = known.image
        self._classes = known.classes
        self._names = known.class_names
        self._range = known.source_range or (0, known.pixel_max)
        self._mean, self._deviation = known.mean, known.deviation

    def __call__(self, weights: Weights) -> Predict:
        """Return a predictor for these weights. Raises ValueError if they do not belong to a bundled network."""
        held = arrays(weights)
        network = self._network(held)

        def predict(inputs: Any) -> list[dict[str, Any]]:
            images = self._images(inputs)
            found: list[dict[str, Any]] = []
            for first in range(0, len(images), IMAGES_AT_ONCE):
                logits = network.logits(held, images[first : first + IMAGES_AT_ONCE])
                shares = np.exp(logits - logits.max(axis=1, keepdims=True))
                shares /= shares.sum(axis=1, keepdims=True)
                found += [{"class": int(one.argmax()), "probability": round(float(one.max()), 6)} for one in shares]
            return [one | {"name": self._names[one["class"]]} for one in found] if self._names else found

        return predict

    def _network(self, held: Mapping[str, Array]) -> NeuralNetwork:
        shapes = {name: array.shape for name, array in held.items()}
        units = [shapes[name][0] for layer in range(len(shapes)) if (name := f"layer{layer}.bias") in shapes]
        network = build("mlp" if units else "cnn", self._image, self._classes, tuple(units[:-1]))
        if network.shapes() != shapes:
            size = " x ".join(map(str, self._image))
            raise ValueError(f"the weights do not fit a bundled network for {self._classes} classes and {size} pixels")
        return network

    def _images(self, inputs: Any) -> Array:
        """Check the posted images and return them normalized, with shape (n, height, width)."""
        height, width = self._image
        low, high = self._range
        expected = f"expected a list of images, each {height} rows of {width} pixels from {low:g} to {high:g}"
        try:
            images = np.asarray(inputs, np.float32)
        except (ValueError, TypeError, OverflowError):
            raise ValueError(f"{expected}; got non-numeric values or rows of different lengths") from None
        if images.ndim != 3 or images.shape[1:] != self._image:
            raise ValueError(f"{expected}; got {' x '.join(map(str, images.shape)) or 'a number'}")
        if images.size and not (images.min() >= np.float32(low) and images.max() <= np.float32(high)):
            raise ValueError(f"{expected}; got pixels from {images.min():g} to {images.max():g}")
        return ((images - np.float32(low)) / np.float32(high - low) - self._mean) / self._deviation
